"""Tests of how the blocking client reports lost leases, store failures and thread failures.

The clients and the server use `manual_clock`, so sessions expire only while a test runs it.
"""

from __future__ import annotations

import logging
import sys
import threading

import pytest

from distjob import BackendUnavailable, Client, ClientClosed, Job, LeaseLost, OutcomeUnknown
from distjob.store import Missed
from distjob.testing.memory import MemoryServer, MemoryStore
from support.leases import keep
from support.sessions import LONG_TTL, renew_now
from support.wait import until

TIMEOUT = 20.0


class FailingStore(MemoryStore):
    """A store whose methods raise the errors that ``failing`` maps their names to."""

    def __init__(self, server):
        super().__init__(server)
        self.failing = {}

    def __getattribute__(self, name):
        attribute = super().__getattribute__(name)
        failing = super().__getattribute__("__dict__").get("failing", {})
        if name not in failing:
            return attribute

        def fail(*_):
            raise failing[name]

        return fail


@pytest.fixture
def server(manual_clock):
    return MemoryServer(manual_clock.monotonic)


@pytest.fixture
def store(server):
    return FailingStore(server)


def disconnect(store):
    """Make the store's requests fail as if the server were unreachable."""
    store.failing = dict.fromkeys(
        ("commit", "read", "keep_alive", "open_session", "remaining", "close_session"),
        BackendUnavailable("the cable was pulled"),
    )


def wait_until_lost(lease, manual_clock):
    with manual_clock.running(speed=5):
        until(lambda: lease.lost)


def test_loss_shows_in_lease_state_and_errors_and_calls_back_once(server, store):
    with Client(store, controller="ctl") as client:
        lease, notified = client.begin("vm", Job.MODIFY), threading.Event()
        calls = []
        lease.on_lost(lambda: (calls.append(threading.current_thread().name), notified.set()))
        ended = client.begin("other", Job.MODIFY)
        ended.on_lost(lambda: calls.append("of a job that was ended"))
        ended.end()
        server.close_session(session_id(client))
        renew_now(client)
        assert notified.wait(TIMEOUT)
        assert lease.lost
        assert lease.remaining == 0
        assert "lost" in repr(lease)
        with pytest.raises(
            LeaseLost, match=r"'vm'.*modify.*token 1\b.*the store ended the session"
        ):
            lease.check()
        with pytest.raises(LeaseLost):
            lease.end()
        late_calls = []
        lease.on_lost(lambda: late_calls.append(threading.current_thread()))
        assert late_calls == [threading.current_thread()]
        assert calls == ["distjob-callbacks"]
        client.begin("vm", Job.MODIFY).end()  # This uses a new session.


def session_id(client):
    return client._state.session.id


def test_failing_callback_is_logged_and_later_callbacks_still_run(server, store, caplog):
    with Client(store) as client:
        lease, notified = client.begin("vm", Job.MODIFY), threading.Event()
        lease.on_lost(lambda: {}["mine"])
        lease.on_lost(lambda: sys.exit("mine, too"))
        lease.on_lost(client.close)
        lease.on_lost(notified.set)
        with caplog.at_level(logging.ERROR, "distjob"):
            server.close_session(session_id(client))
            renew_now(client)
            assert notified.wait(TIMEOUT)
        assert "a lease's callback failed" in caplog.text
        assert "KeyError: 'mine'" in caplog.text
        assert "SystemExit: mine, too" in caplog.text
        assert "cannot close a client from one of its own callbacks" in caplog.text
        client.begin("vm", Job.MODIFY).end()


def test_lost_lease_does_not_replace_the_exception_of_the_block(store, manual_clock):
    client = Client(store, ttl=0.5)

    def body():
        with client.begin("vm", Job.MODIFY) as lease:
            disconnect(store)
            wait_until_lost(lease, manual_clock)
            raise KeyError("mine")

    with pytest.raises(KeyError, match="mine") as caught:
        body()
    assert any("ending the job also failed" in note for note in caught.value.__notes__)
    store.failing = {}
    client.close()


def test_lost_lease_raises_at_the_end_of_its_block(store, manual_clock):
    client = Client(store, ttl=0.5)

    def body():
        with client.begin("vm", Job.MODIFY) as lease:
            disconnect(store)
            wait_until_lost(lease, manual_clock)

    with pytest.raises(LeaseLost):
        body()
    store.failing = {}
    client.close()


def test_block_is_not_entered_after_the_session_expired(store, manual_clock):
    client, entered = Client(store, ttl=0.5), []
    lease = client.begin("vm", Job.MODIFY)
    disconnect(store)
    wait_until_lost(lease, manual_clock)
    with pytest.raises(LeaseLost, match=r"'vm'.*modify.*token 1\b"), lease:
        entered.append("a body without a job")
    assert not entered
    store.failing = {}
    client.close()


def test_job_can_be_ended_inside_its_block(store):
    with Client(store) as client:
        with client.begin("vm", Job.MODIFY) as lease:
            lease.end()
        assert "ended" in repr(lease)
        assert not lease.lost


def test_close_ends_the_other_jobs_if_one_record_is_corrupt(server, store):
    other = MemoryStore(server)
    with Client(store, ttl=30.0) as client:
        leases = [client.begin(f"vm-{number}", Job.MODIFY) for number in range(3)]
        other_session = other.open_session(30.0, "nobody")
        # The lease's token is the record's current version, so this overwrites the record.
        other.commit("vm-0", leases[0].token, b"no record", other_session, ())
        session = session_id(client)
    assert not any(other.remaining([session]).values())
    assert [other.read(f"vm-{number}").value for number in (1, 2)] == [None, None]


def test_close_with_an_unavailable_store_raises_and_closes_the_client(store, manual_clock):
    client = Client(store, ttl=60.0)
    lease = client.begin("vm", Job.MODIFY)
    disconnect(store)
    with pytest.raises(BackendUnavailable, match="cable"), manual_clock.running(speed=100):
        client.close()
    assert lease.lost
    assert "closed" in repr(client)
    client.close()


def test_failing_close_does_not_replace_the_exception_of_the_block(store, manual_clock):
    def body():
        with Client(store, ttl=60.0) as client:
            keep(client.begin("vm", Job.MODIFY))
            disconnect(store)
            manual_clock.run(speed=100)
            raise KeyError("mine")

    with pytest.raises(KeyError) as caught:
        body()
    assert any("closing the client also failed" in note for note in caught.value.__notes__)


def test_unanswered_commit_raises_outcome_unknown(store, manual_clock):
    client = Client(store, ttl=LONG_TTL)
    store.failing = {"commit": BackendUnavailable("no answer", unanswered=True)}
    unknown = r"'vm': outcome of the modify request is unknown"
    with pytest.raises(OutcomeUnknown, match=unknown), manual_clock.running(speed=5):
        client.begin("vm", Job.MODIFY, wait=0.2)
    store.failing = {}
    client.begin("vm", Job.MODIFY).end()
    client.close()


def test_begin_with_an_unavailable_store_raises_and_changes_nothing(store, manual_clock):
    client = Client(store, ttl=LONG_TTL)
    store.failing = {"commit": BackendUnavailable("not there"), "read": BackendUnavailable("gone")}
    with pytest.raises(BackendUnavailable, match="not there"), manual_clock.running(speed=5):
        client.begin("vm", Job.MODIFY, wait=0.2)
    store.failing = {}
    assert client.status("vm").idle
    client.close()


def test_begin_without_a_session_reports_the_last_store_error(store, manual_clock):
    client = Client(store, ttl=0.5)
    lease = client.begin("vm", Job.MODIFY)
    disconnect(store)
    wait_until_lost(lease, manual_clock)
    until(lambda: client._state.sessions.error_suffix)
    reason = "not opened another yet: the cable was pulled"
    with pytest.raises(BackendUnavailable, match=reason), manual_clock.running(speed=5):
        client.begin("vm", Job.MODIFY, wait=0)
    store.failing = {}
    client.close()


def test_failed_connection_raises_and_closes_the_store(server, manual_clock):
    store = FailingStore(server)
    disconnect(store)
    with pytest.raises(BackendUnavailable), manual_clock.running(speed=10):
        Client(store)
    store.failing = {}
    with pytest.raises(BackendUnavailable):
        store.read("vm")  # The client has closed the store.


def test_keepalive_survives_any_exception_and_the_loss_names_the_last_one(
    store, caplog, manual_clock
):
    with Client(store, ttl=0.5) as client:
        lease, notified = client.begin("vm", Job.MODIFY), threading.Event()
        lease.on_lost(notified.set)
        store.failing = {"keep_alive": ZeroDivisionError("a bug in a backend")}
        manual_clock.advance(0.2)
        until(lambda: client._state.session.failures > 1)
        manual_clock.advance(0.4)
        assert notified.wait(TIMEOUT)
        with pytest.raises(LeaseLost, match="not be renewed in time: a bug in a backend"):
            lease.check()
        assert "renewing the session failed" in caplog.text
        assert "ZeroDivisionError: a bug in a backend" in caplog.text
        store.failing = {}
        client.begin("vm", Job.MODIFY).end()  # This uses a new session.


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_death_of_the_keepalive_thread_is_logged_and_closes_the_client(store, caplog):
    client = Client(store)
    lease, notified = client.begin("vm", Job.MODIFY), threading.Event()
    lease.on_lost(notified.set)
    store.failing = {"keep_alive": SystemExit("somebody ends this thread")}
    renew_now(client)
    assert notified.wait(TIMEOUT)
    assert lease.lost
    with pytest.raises(LeaseLost, match="distjob-session has died, see the log"):
        lease.check()
    with pytest.raises(ClientClosed):
        client.begin("vm", Job.MODIFY)
    store.interrupt()
    for thread in client._router.first.threads:
        thread.join(TIMEOUT)
    assert "distjob-session has died" in caplog.text
    assert "somebody ends this thread" in caplog.text
    store.failing = {}
    client.close()
    with pytest.raises(BackendUnavailable):
        store.read("vm")  # The client has closed the store.


class _MissedWakeupStore(MemoryStore):
    """A store that replaces all wake-ups with `Missed`, as ZooKeeper does after a burst.

    A wake-up announces a changed record. `Missed` says only that some wake-ups may have been lost.
    """

    def receive(self, session, timeout):
        return [Missed()] if super().receive(session, timeout) else []


@pytest.mark.parametrize("begin", ["begin", "begin_agent"])
def test_eviction_is_reported_even_if_the_wake_up_was_missed(server, begin):
    lost = threading.Event()
    with Client(_MissedWakeupStore(server)) as client, Client(MemoryStore(server)) as other:
        lease = getattr(client, begin)("vm", "modify")
        lease.on_lost(lost.set)
        other.evict("vm", [holder.ticket for holder in other.status("vm").holders])
        assert lost.wait(TIMEOUT)
        with pytest.raises(LeaseLost, match="removed by force"):
            lease.check()
