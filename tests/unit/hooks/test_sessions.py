"""Events about sessions and about failed store operations.

``store.at_keep_alive`` runs once, before the next renewal. A ``grave`` event is logged as a
warning.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Any

from distjob import BackendUnavailable
from distjob._util import clock
from distjob.hooks import Lost, RenewalFailed, Renewed, SessionLost, SessionOpened, StoreFailed
from distjob.store import Reply
from support.leases import keep
from support.listeners import Clients

if TYPE_CHECKING:
    import pytest


def test_renewal_emits_renewed_with_its_delay(clients: Clients) -> None:
    _, listener = clients.client("a", ttl=0.6)
    renewed = listener.wait_for_event(Renewed)
    assert renewed.ttl == 0.6
    assert 0 <= renewed.late < 0.6


def test_late_renewal_is_logged_as_a_warning(
    clients: Clients, caplog: pytest.LogCaptureFixture
) -> None:
    _, listener, store = clients.client_and_store("a", ttl=3.0)
    pause = threading.Event()
    store.at_keep_alive = lambda: bool(pause.wait(0.6))
    began = clock.monotonic()
    renewed = listener.wait_for_event(Renewed)
    assert clock.monotonic() - began > 1.0
    assert renewed.late >= 0.6
    assert renewed.grave
    [record] = [record for record in caplog.records if "renewed" in record.getMessage()]
    assert (record.name, record.levelno) == ("distjob", logging.WARNING)


def test_renewal_after_the_deadline_loses_the_lease(clients: Clients) -> None:
    a, listener, store = clients.client_and_store("a", ttl=0.6)
    keep(a.begin("vm", "modify"))
    pause = threading.Event()
    store.at_keep_alive = lambda: bool(pause.wait(0.65))
    lost = listener.wait_for_event(Lost)
    assert lost.how == "session"
    assert all(renewed.late < 0.6 for renewed in listener.of_type(Renewed)[:1])


# -- store failures -------------------------------------------------------------------------------


def test_only_the_first_of_consecutive_renewal_failures_is_a_warning(
    clients: Clients, caplog: pytest.LogCaptureFixture
) -> None:
    _, listener, store = clients.client_and_store("a", ttl=3.0)

    def fail() -> None:
        if len(listener.of_type(RenewalFailed)) < 3:
            store.at_keep_alive = fail
            raise BackendUnavailable("no route to host")

    store.at_keep_alive = fail
    renewed = listener.wait_for_event(Renewed)
    failed = listener.of_type(RenewalFailed)
    assert [item.times for item in failed] == [1, 2, 3]
    assert [item.grave for item in failed] == [True, False, False]
    assert [item.error for item in failed] == ["no route to host"] * 3
    # `seconds` is the time left until the lease deadline, which is 0.9 TTL after a renewal.
    assert 0 < failed[2].seconds < failed[0].seconds < 2.7
    assert {item.session for item in failed} == {
        renewed.session,
        listener.of_type(SessionOpened)[0].session,
    }
    assert {item.verb for item in listener.of_type(StoreFailed)} == {"keep_alive"}
    warnings = [item.getMessage() for item in caplog.records if "could not be" in item.getMessage()]
    assert len(warnings) == 1
    assert "no route to host" in warnings[0]


def test_ended_session_emits_session_lost_and_then_session_opened(clients: Clients) -> None:
    a, listener, _ = clients.client_and_store("a", ttl=0.6)
    first = listener.wait_for_event(SessionOpened)
    clients.end_session(a)
    lost = listener.wait_for_event(SessionLost)
    assert (lost.session, lost.how) == (first.session, "session")
    listener.wait(lambda: len(listener.of_type(SessionOpened)) == 2)
    assert listener.of_type(SessionOpened)[1].session != first.session


def test_unanswered_commit_emits_store_failed(clients: Clients) -> None:
    a, listener, store = clients.client_and_store("a")

    def drop_commit(_commit: Any) -> Reply:
        raise BackendUnavailable("cut off", unanswered=True)

    store.at_commit = drop_commit
    a.begin("vm", "modify").end()  # The client retries the lost commit.
    [failed] = listener.of_type(StoreFailed)
    assert failed == StoreFailed(verb="commit", error="cut off", unanswered=True)
