"""Tests of the FIFOs ("bell" files) that wake SQLite waiters, and of their cleanup.

A client that commits stores a wake-up in the database, and then signals the receiver by writing to
its FIFO. The receiver's feed reads the wake-ups. If too many of them (``_MAX_UNSIGNALED``) arrive
without a signal, the feed polls the database frequently instead.
"""

from __future__ import annotations

import os
import select
import signal
import stat
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from distjob import Client, Job
from distjob.config import load, open_backend
from distjob.store import ABSENT
from distjob_sqlite import notify, subscription
from support.state import KEY
from support.wait import until

WAITER_SCRIPT = """
import sys, time
from distjob import Job, connect
with connect({"sqlite": {"path": sys.argv[1]}, "session": {"ttl": 3}}) as jobs:
    print("connected", flush=True)
    with jobs.begin("vm", Job.MODIFY, wait=60):
        print("held", flush=True)
        sys.stdin.readline()
"""


@pytest.fixture
def settings(tmp_path):
    return load({"sqlite": {"path": str(tmp_path / "jobs.db")}})


@pytest.fixture
def waiter(tmp_path):
    """Yield a connected child process that begins a job on "vm" and holds it until it is killed."""
    child = subprocess.Popen(
        [sys.executable, "-c", WAITER_SCRIPT, str(tmp_path / "jobs.db")],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert child.stdout.readline() == "connected\n"
    yield child
    child.kill()
    child.communicate()


def fifo_paths(folder):
    return list(folder.glob("jobs.db-bell-*"))


def test_waiter_is_not_woken_by_changes_to_other_vms(settings, monkeypatch):
    """The waiter keeps sleeping while another client changes the database hundreds of times."""
    polling_threads = []
    original_poll = subscription.SqliteSubscription._poll
    # As long as the TTLs, so that no timer wakes the waiter on a slow machine.
    monkeypatch.setattr(subscription, "_FALLBACK_POLL_INTERVAL", 900.0)

    def counting_poll(self, **kwargs):
        polling_threads.append(threading.get_ident())
        return original_poll(self, **kwargs)

    monkeypatch.setattr(subscription.SqliteSubscription, "_poll", counting_poll)
    with (
        Client(open_backend(settings), ttl=900) as client,
        Client(open_backend(settings), ttl=900) as other,
    ):
        lease = client.begin("vm", Job.MODIFY)
        held = []
        waiting = threading.Thread(target=lambda: held.append(other.begin("vm", Job.MODIFY)))
        waiting.start()
        until(lambda: client.status("vm").waiters)
        polling_threads.clear()
        for number in range(200):
            client.begin(f"vm-{number}", Job.MODIFY).end()
        assert polling_threads.count(waiting.ident) <= 2
        lease.end()
        waiting.join(30)
        assert held[0].token
        held[0].end()


def test_fifo_has_the_database_permissions_and_is_removed_on_close(settings, tmp_path):
    with Client(open_backend(settings)) as jobs:
        jobs.begin("vm", Job.MODIFY).end()
        (fifo,) = fifo_paths(tmp_path)
        mode, database_mode = fifo.stat().st_mode, (tmp_path / "jobs.db").stat().st_mode
        assert stat.S_ISFIFO(mode)
        assert stat.S_IMODE(mode) == stat.S_IMODE(database_mode) & 0o666
    assert fifo_paths(tmp_path) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")
def test_fifo_created_by_root_belongs_to_the_database_owner(settings, tmp_path):
    with Client(open_backend(settings)):
        # 65534 is the user and group "nobody".
        os.chown(tmp_path / "jobs.db", 65534, 65534)
        with Client(open_backend(settings)):
            owners = {(path.stat().st_uid, path.stat().st_gid) for path in fifo_paths(tmp_path)}
    assert owners == {(0, 0), (65534, 65534)}


@pytest.mark.parametrize("make_link", [os.symlink, os.link])
def test_link_in_place_of_the_fifo_does_not_change_the_target_file(
    tmp_path, monkeypatch, make_link
):
    """The directory's owner could replace a new FIFO with a link to a file that belongs to root."""
    file, protected_file = tmp_path / "jobs.db", tmp_path / "root's"
    for path, mode in ((file, 0o666), (protected_file, 0o600)):
        path.touch()
        path.chmod(mode)
    before = protected_file.stat()
    monkeypatch.setattr(os, "mkfifo", lambda path, _: make_link(protected_file, path))
    fifo = notify.WakeupFifo(file, "session")
    assert fifo.fd is None
    fifo.close()
    after = protected_file.stat()
    assert (after.st_mode, after.st_uid) == (before.st_mode, before.st_uid)


def test_signals_reach_a_client_that_opened_the_database_through_a_symlink(settings, tmp_path):
    """The test never calls `receive`, which could find the wake-up without a signal."""
    link = tmp_path / "elsewhere" / "link.db"
    link.parent.mkdir()
    link.symlink_to(tmp_path / "jobs.db")
    with (
        closing(open_backend(settings)) as client,
        closing(open_backend(load({"sqlite": {"path": str(link)}}))) as other,
    ):
        sessions = {store: store.open_session(60.0, "me") for store in (client, other)}
        for number, (sender, receiver) in enumerate([(client, other), (other, client)]):
            poller = select.poll()
            poller.register(
                receiver.operations.connection._subscription.when_readable(), select.POLLIN
            )
            assert not poller.poll(0)
            sender.commit(f"vm-{number}", ABSENT, b"x", sessions[sender], (sessions[receiver],))
            assert poller.poll(0)
    assert list(link.parent.iterdir()) == [link]


def test_late_signals_do_not_cause_fast_polling(settings, monkeypatch):
    """A sender may be delayed between its write and its signal until the next wake-up arrives."""
    send_signal, delayed_signals = notify.signal, []
    monkeypatch.setattr(notify, "signal", lambda *args: delayed_signals.append(args))
    with closing(open_backend(settings)) as store:
        session = store.open_session(60.0, "me")
        for number in range(4 * subscription._MAX_UNSIGNALED):
            store.commit(f"vm-{number}", ABSENT, b"x", session, (session,))
            while number % 2 and delayed_signals:
                send_signal(*delayed_signals.pop())
            assert store.receive(session, 30.0)
        # `pause` is the time until the next poll, which must still be the long interval.
        assert (
            store.operations.connection._subscription.pause()
            == subscription._FALLBACK_POLL_INTERVAL
        )


def test_holder_that_had_to_wait_is_notified_of_the_next_waiter(settings, pool):
    """The notification updates the holder's cache, so the commit of its end does not conflict.

    The long TTL prevents a renewal, which would also update the cache.
    """
    with Client(open_backend(settings)) as client, Client(open_backend(settings), ttl=900) as other:
        with client.begin("vm", Job.MODIFY):
            second = pool.submit(other.begin, "vm", Job.MODIFY)
            until(lambda: client.status("vm").waiters)
        with second.result(30):
            third = pool.submit(client.begin, "vm", Job.MODIFY)
            until(lambda: other._state.cache.snapshots[KEY].record.queue)
        third.result(30).end()


def test_closing_a_session_keeps_the_fifo_open_while_the_receiver_uses_it(settings, tmp_path):
    """A closed file descriptor would be invalid, or could be reused for another file."""
    with closing(open_backend(settings)) as store:
        session = store.open_session(60.0, "me")
        sqlite_feed = store.operations.connection._subscription
        fd = sqlite_feed.when_readable()
        store.close_session(session)
        assert fifo_paths(tmp_path) == []
        assert stat.S_ISFIFO(os.fstat(fd).st_mode)
        watched = sqlite_feed._watched_fifo
        assert sqlite_feed.when_readable() is None
        assert watched.fd is None


def test_fifo_of_a_killed_client_is_removed_by_the_next_client(settings, tmp_path, waiter):
    os.kill(waiter.pid, signal.SIGKILL)
    waiter.wait()
    (stale_fifo,) = fifo_paths(tmp_path)
    with Client(open_backend(settings), ttl=3) as jobs:
        # The job is granted once the killed client's session has expired.
        with jobs.begin("vm", Job.MODIFY, wait=60):
            pass
        until(lambda: not stale_fifo.exists())


@pytest.mark.parametrize("fault", ["mkfifo fails", "signals are lost"])
def test_waiter_falls_back_to_polling_without_a_working_fifo(
    settings, tmp_path, monkeypatch, fault
):
    def refuse(*_):
        raise PermissionError

    if fault == "signals are lost":
        monkeypatch.setattr(notify, "signal", lambda *_: None)
    else:
        monkeypatch.setattr(os, "mkfifo", refuse)
    with Client(open_backend(settings)) as client, Client(open_backend(settings)) as other:
        for _ in range(subscription._MAX_UNSIGNALED + 1):
            lease = client.begin("vm", Job.MODIFY)
            waiting = threading.Thread(target=lambda: other.begin("vm", Job.MODIFY).end())
            waiting.start()
            until(lambda: client.status("vm").waiters)
            lease.end()
            waiting.join(30)
            assert not waiting.is_alive()
        assert other.list() == []
        assert bool(fifo_paths(tmp_path)) == (fault == "signals are lost")
