"""Events about sessions and about failed store operations.

``store.at_keep_alive`` runs once, before the next renewal. A ``grave`` event is logged as a
warning.
"""

from __future__ import annotations

import logging
from typing import Any

import pytest

from distjob import BackendUnavailable
from distjob.hooks import Lost, RenewalFailed, Renewed, SessionLost, SessionOpened, StoreFailed
from distjob.store import Reply
from support.fixtures.clock import ManualClock
from support.leases import keep
from support.listeners import Clients
from support.sessions import LONG_TTL, renew_now


@pytest.fixture
def manual_clock(manual_clock: ManualClock, clients: Clients) -> ManualClock:
    """Let the server use the clock too."""
    clients.server._clock = manual_clock.monotonic
    return manual_clock


def test_renewal_emits_renewed_with_its_delay(clients: Clients, manual_clock: ManualClock) -> None:
    _, listener = clients.client("a", ttl=0.6)
    manual_clock.advance(0.25)  # the renewal is due after a third of the TTL
    renewed = listener.wait_for_event(Renewed)
    assert renewed.ttl == 0.6
    assert renewed.late == pytest.approx(0.05)


def test_late_renewal_is_logged_as_a_warning(
    clients: Clients, caplog: pytest.LogCaptureFixture, manual_clock: ManualClock
) -> None:
    a, listener, store = clients.client_and_store("a", ttl=3.0)
    store.at_keep_alive = lambda: manual_clock.advance(0.6)
    renew_now(a)
    renewed = listener.wait_for_event(Renewed)
    assert renewed.late == pytest.approx(0.6)
    assert renewed.grave
    [record] = [record for record in caplog.records if "renewed" in record.getMessage()]
    assert (record.name, record.levelno) == ("distjob", logging.WARNING)


def test_renewal_after_the_deadline_loses_the_lease(
    clients: Clients, manual_clock: ManualClock
) -> None:
    a, listener, store = clients.client_and_store("a", ttl=LONG_TTL)
    keep(a.begin("vm", "modify"))
    store.at_keep_alive = lambda: manual_clock.advance(0.95 * LONG_TTL)
    renew_now(a)
    lost = listener.wait_for_event(Lost)
    assert lost.how == "session"
    assert not listener.of_type(Renewed)


# -- store failures -------------------------------------------------------------------------------


def test_only_the_first_of_consecutive_renewal_failures_is_a_warning(
    clients: Clients, caplog: pytest.LogCaptureFixture, manual_clock: ManualClock
) -> None:
    a, listener, store = clients.client_and_store("a", ttl=3.0)

    def fail() -> None:
        if len(listener.of_type(RenewalFailed)) < 3:
            store.at_keep_alive = fail
            manual_clock.advance(0.2)
            raise BackendUnavailable("no route to host")

    store.at_keep_alive = fail
    renew_now(a)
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
    a, listener, _ = clients.client_and_store("a")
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
