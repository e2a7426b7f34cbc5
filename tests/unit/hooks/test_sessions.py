"""What hooks are told of sessions, and of a store that does not answer."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Any

from distjob import BackendUnavailable, clock
from distjob.hooks import Lost, RenewalFailed, Renewed, SessionLost, SessionOpened, StoreFailed
from distjob.store import Reply
from support.leases import keep
from support.listeners import House

if TYPE_CHECKING:
    import pytest


def test_each_renewal_is_told_with_its_lateness(house: House) -> None:
    _, told = house.client("a", ttl=0.6)
    renewed = told.until(Renewed)
    assert renewed.ttl == 0.6
    assert 0 <= renewed.late < 0.6


def test_a_late_renewal_is_grave(house: House, caplog: pytest.LogCaptureFixture) -> None:
    _, told, store = house.odd("a", ttl=3.0)
    pause = threading.Event()
    store.at_keep_alive = lambda: bool(pause.wait(0.6))
    began = clock.monotonic()
    renewed = told.until(Renewed)
    assert clock.monotonic() - began > 1.0
    assert renewed.late >= 0.6
    assert renewed.grave
    [record] = [record for record in caplog.records if "renewed" in record.getMessage()]
    assert (record.name, record.levelno) == ("distjob", logging.WARNING)


def test_one_that_came_too_late_is_a_loss(house: House) -> None:
    a, told, store = house.odd("a", ttl=0.6)
    keep(a.begin("vm", "modify"))
    pause = threading.Event()
    store.at_keep_alive = lambda: bool(pause.wait(0.65))
    lost = told.until(Lost)
    assert lost.how == "session"
    assert all(renewed.late < 0.6 for renewed in told.of(Renewed)[:1])


# -- a store that does not answer -----------------------------------------------------------------


def test_a_failed_renewal_is_told_and_only_the_first_is_grave(
    house: House, caplog: pytest.LogCaptureFixture
) -> None:
    _, told, store = house.odd("a", ttl=3.0)

    def fail() -> None:
        if len(told.of(RenewalFailed)) < 3:
            store.at_keep_alive = fail
            raise BackendUnavailable("no route to host")

    store.at_keep_alive = fail
    renewed = told.until(Renewed)
    failed = told.of(RenewalFailed)
    assert [one.times for one in failed] == [1, 2, 3]
    assert [one.grave for one in failed] == [True, False, False]
    assert [one.error for one in failed] == ["no route to host"] * 3
    assert 0 < failed[2].seconds < failed[0].seconds < 2.7
    assert {one.session for one in failed} == {renewed.session, told.of(SessionOpened)[0].session}
    assert {one.verb for one in told.of(StoreFailed)} == {"keep_alive"}
    warnings = [one.getMessage() for one in caplog.records if "could not be" in one.getMessage()]
    assert len(warnings) == 1
    assert "no route to host" in warnings[0]


def test_a_session_that_is_lost_and_the_next_are_told(house: House) -> None:
    a, told, _ = house.odd("a", ttl=0.6)
    first = told.until(SessionOpened)
    house.kill(a)
    lost = told.until(SessionLost)
    assert (lost.session, lost.how) == (first.session, "session")
    told.wait(lambda: len(told.of(SessionOpened)) == 2)
    assert told.of(SessionOpened)[1].session != first.session


def test_what_the_store_did_not_do_is_told(house: House) -> None:
    a, told, store = house.odd("a")

    def lost(_commit: Any) -> Reply:
        raise BackendUnavailable("cut off", unanswered=True)

    store.at_commit = lost
    a.begin("vm", "modify").end()  # settled, and tried again
    [failed] = told.of(StoreFailed)
    assert failed == StoreFailed(verb="commit", error="cut off", unanswered=True)
