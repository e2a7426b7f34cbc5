"""SQLite's bells: who waits sleeps until it is meant, and nothing of them is left."""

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
from distjob_sqlite import feed, notify
from support.wait import until

WAITER = """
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
    child = subprocess.Popen(
        [sys.executable, "-c", WAITER, str(tmp_path / "jobs.db")],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert child.stdout.readline() == "connected\n"
    yield child
    child.kill()
    child.communicate()


def bells(folder):
    return list(folder.glob("jobs.db-bell-*"))


def test_a_waiter_is_not_woken_by_what_is_none_of_its_business(settings, monkeypatch):
    """The waiter sleeps on while others change the file hundreds of times."""
    looks = []
    look = feed.SqliteFeed._poll
    monkeypatch.setattr(
        feed, "_FALLBACK_POLL_INTERVAL", 900.0
    )  # as the TTLs: no clock wakes it on a slow machine

    def counted(self, **given):
        looks.append(threading.get_ident())
        return look(self, **given)

    monkeypatch.setattr(feed.SqliteFeed, "_poll", counted)
    with (
        Client(open_backend(settings), ttl=900) as one,
        Client(open_backend(settings), ttl=900) as other,
    ):
        lease = one.begin("vm", Job.MODIFY)
        held = []
        waiting = threading.Thread(target=lambda: held.append(other.begin("vm", Job.MODIFY)))
        waiting.start()
        until(lambda: one.status("vm").waiters)
        looks.clear()
        for number in range(200):
            one.begin(f"vm-{number}", Job.MODIFY).end()
        assert looks.count(waiting.ident) <= 2
        lease.end()
        waiting.join(30)
        assert held[0].token
        held[0].end()


def test_a_bell_may_be_rung_by_who_may_write_the_file_and_goes_with_its_client(settings, tmp_path):
    with Client(open_backend(settings)) as jobs:
        jobs.begin("vm", Job.MODIFY).end()
        (hung,) = bells(tmp_path)
        mode, file = hung.stat().st_mode, (tmp_path / "jobs.db").stat().st_mode
        assert stat.S_ISFIFO(mode)
        assert stat.S_IMODE(mode) == stat.S_IMODE(file) & 0o666
    assert bells(tmp_path) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may give a file away")
def test_the_files_owner_may_ring_for_root(settings, tmp_path):
    with Client(open_backend(settings)):
        os.chown(tmp_path / "jobs.db", 65534, 65534)
        with Client(open_backend(settings)):
            owners = {(notify.stat().st_uid, notify.stat().st_gid) for notify in bells(tmp_path)}
    assert owners == {(0, 0), (65534, 65534)}


@pytest.mark.parametrize("put", [os.symlink, os.link])
def test_who_owns_the_folder_gets_no_other_file_of_roots(tmp_path, monkeypatch, put):
    """He may put it in the place of the bell that was just made."""
    file, roots = tmp_path / "jobs.db", tmp_path / "root's"
    for path, mode in ((file, 0o666), (roots, 0o600)):
        path.touch()
        path.chmod(mode)
    before = roots.stat()
    monkeypatch.setattr(os, "mkfifo", lambda path, _: put(roots, path))
    hung = notify.WakeupFifo(file, "session")
    assert hung.fd is None
    hung.close()
    after = roots.stat()
    assert (after.st_mode, after.st_uid) == (before.st_mode, before.st_uid)


def test_who_opens_the_file_by_a_symbolic_link_is_rung_and_rings(settings, tmp_path):
    """Nobody receives meanwhile: who is awake may find its mail before the ring."""
    link = tmp_path / "elsewhere" / "link.db"
    link.parent.mkdir()
    link.symlink_to(tmp_path / "jobs.db")
    with (
        closing(open_backend(settings)) as one,
        closing(open_backend(load({"sqlite": {"path": str(link)}}))) as other,
    ):
        sessions = {store: store.open_session(60.0, "me") for store in (one, other)}
        for number, (sender, receiver) in enumerate([(one, other), (other, one)]):
            rung = select.poll()
            rung.register(receiver.verbs.source._feed.when_readable(), select.POLLIN)
            assert not rung.poll(0)
            sender.commit(f"vm-{number}", ABSENT, b"x", sessions[sender], (sessions[receiver],))
            assert rung.poll(0)
    assert list(link.parent.iterdir()) == [link]


def test_rings_that_are_late_make_nobody_poll(settings, monkeypatch):
    """Who has sent mail may be held up before it rings, until the next mail has come."""
    ring, late = notify.signal, []
    monkeypatch.setattr(notify, "signal", lambda *given: late.append(given))
    with closing(open_backend(settings)) as store:
        me = store.open_session(60.0, "me")
        for number in range(4 * feed._MAX_UNSIGNALED):
            store.commit(f"vm-{number}", ABSENT, b"x", me, (me,))
            while number % 2 and late:
                ring(*late.pop())
            assert store.receive(me, 30.0)
        assert store.verbs.source._feed.pause() == feed._FALLBACK_POLL_INTERVAL


def test_who_had_to_wait_hears_of_the_next_while_it_holds(settings, pool):
    """So its end is not refused. Its session is not renewed meanwhile, which would tell it, too."""
    with Client(open_backend(settings)) as one, Client(open_backend(settings), ttl=900) as other:
        with one.begin("vm", Job.MODIFY):
            second = pool.submit(other.begin, "vm", Job.MODIFY)
            until(lambda: one.status("vm").waiters)
        with second.result(30):
            third = pool.submit(one.begin, "vm", Job.MODIFY)
            until(lambda: other._state.cache.snapshots["vm"].record.queue)
        third.result(30).end()


def test_a_session_may_end_just_as_another_thread_goes_to_sleep_on_its_bell(settings, tmp_path):
    """The number of a file that was closed is none, or another's."""
    with closing(open_backend(settings)) as store:
        me = store.open_session(60.0, "me")
        mail = store.verbs.source._feed
        number = mail.when_readable()
        store.close_session(me)
        assert bells(tmp_path) == []
        assert stat.S_ISFIFO(os.fstat(number).st_mode)
        lent = mail._watched_fifo
        assert mail.when_readable() is None
        assert lent.fd is None


def test_what_a_killed_waiter_has_left_is_removed_by_the_next_who_comes(settings, tmp_path, waiter):
    os.kill(waiter.pid, signal.SIGKILL)
    waiter.wait()
    (left,) = bells(tmp_path)
    with Client(open_backend(settings), ttl=3) as jobs:
        with jobs.begin("vm", Job.MODIFY, wait=60):  # once the dead session has ended
            pass
        until(lambda: not left.exists())


@pytest.mark.parametrize("broken", ["no FIFO can be made", "nobody rings"])
def test_without_bells_mail_is_looked_for(settings, tmp_path, monkeypatch, broken):
    def refuse(*_):
        raise PermissionError

    if broken == "nobody rings":
        monkeypatch.setattr(notify, "signal", lambda *_: None)
    else:
        monkeypatch.setattr(os, "mkfifo", refuse)
    with Client(open_backend(settings)) as one, Client(open_backend(settings)) as other:
        for _ in range(feed._MAX_UNSIGNALED + 1):
            lease = one.begin("vm", Job.MODIFY)
            waiting = threading.Thread(target=lambda: other.begin("vm", Job.MODIFY).end())
            waiting.start()
            until(lambda: one.status("vm").waiters)
            lease.end()
            waiting.join(30)
            assert not waiting.is_alive()
        assert other.list() == []
        assert bool(bells(tmp_path)) == (broken == "nobody rings")
