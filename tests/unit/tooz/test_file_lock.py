"""A lock of ``distjob+file://`` lasts as long as its process, like that of tooz's own driver."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from support.sessions import renew_now
from support.wait import until

coordination = pytest.importorskip("tooz.coordination")


@pytest.fixture
def start(tmp_path, request):
    def start():
        member = coordination.get_coordinator(f"distjob+file://{tmp_path}", b"member")
        member.start()
        request.addfinalizer(member.stop)
        return member

    return start


def expire_sessions(folder):
    """End all sessions, as a long stall of their members does."""
    with closing(sqlite3.connect(folder / "distjob.db")) as database, database:
        database.execute("UPDATE session SET deadline = 0")


@pytest.mark.parametrize(("held", "wanted"), [(False, False), (False, True), (True, False)])
def test_lock_outlasts_its_session(start, tmp_path, held, wanted):
    holder = start()
    lock = holder.get_lock(b"volume")
    assert lock.acquire(shared=held)
    expire_sessions(tmp_path)
    renew_now(holder._client)
    until(lambda: lock._lease.lost)
    other = start()
    assert not other.get_lock(b"volume").acquire(blocking=False, shared=wanted)
    assert other._client.list() == []
    with other.get_lock(b"another volume")(blocking=False):
        pass
    assert (lock.acquired, lock.is_still_owner()) == (True, True)
    assert lock.release()
    with other.get_lock(b"volume")(shared=wanted):
        pass


def test_waiter_gets_the_lock_when_the_stalled_holder_releases_it(start, tmp_path, pool):
    lock = start().get_lock(b"volume")
    assert lock.acquire(shared=True)
    expire_sessions(tmp_path)
    other = start()
    waiter = pool.submit((wanted := other.get_lock(b"volume")).acquire)
    until(lambda: other._client.status("volume").holders)
    assert lock.acquire(blocking=False, shared=True)
    assert lock.release()
    assert not waiter.done()
    assert lock.release()
    assert waiter.result()
    assert wanted.release()


def test_last_shared_holder_deletes_the_file(start, tmp_path):
    first, second = start().get_lock(b"volume"), start().get_lock(b"volume")
    with first(shared=True):
        with second(blocking=False, shared=True):
            pass
        assert first.is_still_owner()
    assert list(tmp_path.glob("*-lock-*")) == []


def test_release_of_a_broken_lock_leaves_the_next_holder_alone(start):
    first, second = start().get_lock(b"volume"), start().get_lock(b"volume")
    assert not second.break_()
    assert first.acquire()
    assert second.break_()
    assert second.acquire(blocking=False)
    assert not first.is_still_owner()
    assert not first.release()
    assert second.is_still_owner()
    assert second.release()


HOLDER = """
import os, sys
from tooz import coordination
member = coordination.get_coordinator(sys.argv[1], b"holder")
member.start()
assert member.get_lock(b"volume").acquire()
if os.fork() == 0:
    print("held", flush=True)
sys.stdin.read()
os._exit(0)
"""


@pytest.mark.second_tier
def test_lock_ends_with_its_process_although_a_child_lives(start, tmp_path):
    command = [sys.executable, "-c", HOLDER, f"distjob+file://{tmp_path}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"held\n"
        expire_sessions(tmp_path)
        lock = start().get_lock(b"volume")
        assert not lock.acquire(blocking=False)
        holder.kill()
        holder.wait()
        assert lock.acquire(blocking=False)
        assert lock.release()
