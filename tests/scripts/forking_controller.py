"""Programs that fork with an open client, for tests/fault/test_forks.py.

Arguments: a function of this module, the way to fork, and the settings as JSON. The way is "os",
"libc" for a fork that skips Python's hooks, "gevent" or "eventlet".
"""
# ruff: noqa: E402  monkey patches come before other imports

import os
import sys

SCENARIO, WAY = sys.argv[1:3]
if WAY == "gevent":
    from gevent import monkey

    monkey.patch_all()
elif WAY == "eventlet":
    os.environ["EVENTLET_HUB"] = "poll"  # parent and child would share an epoll object
    import eventlet

    eventlet.monkey_patch()

import ctypes
import gc
import json
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import distjob
from distjob import BackendUnavailable, ClientClosed, hooks
from distjob._util.sqlitefile import namelocks
from distjob._util.sqlitefile.forks import FORKS
from distjob.backend._net.inherited import halt_if_forked
from distjob.fencing import Guard

SETTINGS = json.loads(sys.argv[3])
FORKS.TIMEOUT = 60  # a busy machine must not look like a stuck transaction
OLD, NEW = (distjob.Fence.parse(f"sync:sync={n},agent={n},async={n}") for n in (1, 2))
events = []
kept = []
"""Leases that stay referenced, with their client, until the interpreter exits."""


def connect():
    return distjob.connect(SETTINGS, hooks=[events.append])


def open_guard():
    return Guard("guard.db", volatile=True)  # the folder may be on tmpfs


def count(kind):
    return sum(isinstance(event, kind) for event in events)


def start(work):
    """Run ``work`` in a child, which then exits normally. Return its process id."""
    if pid := ctypes.PyDLL(None).fork() if WAY == "libc" else os.fork():
        return pid
    events.clear()
    work()
    sys.exit()


def join(*children):
    assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * len(children)


def raises(kind, call, text=""):
    try:
        call()
    except kind as error:
        return text in str(error)
    return False


def exclude():
    jobs, counter = connect(), Path("counter")
    counter.write_text("0")
    lease = jobs.begin_async("parent", "backup")

    def add(_):
        with jobs.begin("shared", "modify", wait=100):
            value = int(counter.read_text())
            assert jobs.status("shared").holders[0].pid == os.getpid()
            counter.write_text(str(value + 1))

    def work():
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(add, range(6)))
        assert count(hooks.SessionOpened) == 1, events
        assert lease.lost
        assert raises(ClientClosed, lease.end)
        assert jobs.try_begin("parent", "modify") is None
        jobs.close()
        assert count(hooks.StoreFailed) == 0, events

    join(*[start(work) for _ in range(3)])
    assert counter.read_text() == "18"
    lease.check(ask=True)
    lease.end()
    jobs.close()


def fork_during_requests():
    """Each greenlet of the parent gets the replies to its own requests, and stops in the child."""
    jobs, stop, parent = connect(), threading.Event(), os.getpid()
    leases = [jobs.begin(f"vm-{number}", "modify") for number in range(20)]

    def read(lease):
        while not stop.is_set() and os.getpid() == parent:
            assert jobs.status(lease.vm).holders[0].ticket == lease.ticket
            time.sleep(0)

    def work():
        wait(readers, timeout=3)  # a reader that gives up must not close the parent's connection
        for _ in range(20):
            jobs.begin("child", "modify").end()
        assert count(hooks.StoreFailed) == 0, events
        os._exit(0)

    pool = ThreadPoolExecutor(len(leases))
    readers = [pool.submit(read, lease) for lease in leases]
    for _ in range(3):
        jobs.status("parent")
        join(start(work))
    stop.set()
    for reader in readers:
        reader.result()
    assert count(hooks.StoreFailed) == 0, events
    jobs.close()


def open_nothing():
    clients = [connect()]
    leases = [clients[0].begin_async("parent", "backup")]

    def inspect():
        assert f"(pid {os.getpid()}), not connected yet" in repr(clients[0])
        assert clients[0].guarantees
        assert raises(ClientClosed, partial(leases[0].add_limits, {"pool": 1}))

    def close():
        with clients[0]:
            pass
        assert raises(ClientClosed, clients[0].list)

    def collect():
        clients.clear()
        leases.clear()
        gc.collect()

    def check(action):
        action()
        assert (events, threading.active_count()) == ([], 1)

    join(*[start(partial(check, action)) for action in (inspect, close, collect)])
    leases[0].check(ask=True)
    clients[0].close()


def stay_closed():
    jobs = connect()

    def refused():
        assert raises(ClientClosed, jobs.list, "closed")

    def close_and_fork():
        jobs.close()
        join(start(refused))

    join(start(close_and_fork))
    close_and_fork()


def exit_without_close():
    jobs = connect()

    def hold_and_fork():
        kept.append(jobs.begin("child", "modify"))
        join(start(lambda: kept.append(jobs.begin("grandchild", "modify"))))
        kept[0].check(ask=True)

    join(start(hold_and_fork))
    for vm in ("child", "grandchild"):
        jobs.try_begin(vm, "modify").end()
    jobs.close()


def change_directory():
    os.environ["HOME"] = str(Path.cwd())
    jobs = connect()
    lease = jobs.begin("parent", "modify")

    def work():
        Path("other").mkdir()
        os.chdir("other")
        os.environ["HOME"] = str(Path.cwd())
        assert jobs.try_begin("parent", "modify") is None

    join(start(work))
    lease.end()
    jobs.close()


def replace_store():
    jobs = connect()

    def work():
        for file in Path().glob("jobs.db*"):
            file.unlink()
        assert raises(BackendUnavailable, partial(jobs.try_begin, "vm", "modify"), "no identity")

    join(start(work))


def replace_store_under_uwsgi():
    sys.modules["uwsgi"] = SimpleNamespace(worker_id=lambda: 0)
    jobs = connect()
    for file in Path().glob("jobs.db*"):
        file.unlink()
    join(start(lambda: jobs.try_begin("vm", "modify").end()))


def refuse():
    jobs = connect()
    join(start(lambda: sys.exit(not raises(ClientClosed, jobs.list, "forked process"))))
    jobs.close()


def start_in_outage():
    """The test cuts the store off after the first line, and restores it after the second."""
    jobs = connect()
    input("connected\n")

    def work():
        assert raises(BackendUnavailable, partial(jobs.try_begin, "vm", "modify"))
        cancel = threading.Event()
        cancel.set()
        assert raises(distjob.JobCancelled, partial(jobs.begin, "vm", "modify", cancel=cancel))
        print("failed", flush=True)
        jobs.begin("vm", "modify", wait=100).end()

    join(start(work))


def inherit_guard(use=True):
    """While the child is idle, the parent closes the guard, and a writer is killed."""
    guard, (ready, go) = open_guard(), os.pipe()

    def work():
        os.close(go)
        os.read(ready, 1)
        if use:
            assert raises(distjob.StaleToken, partial(guard.admit, "vm", OLD))

    child = start(work)
    guard.close()
    write = f"(guard := Guard('guard.db', volatile=True)).admit('vm', Fence.parse('{NEW}'))"
    program = f"import os; from distjob.fencing import Fence, Guard; {write}; os._exit(0)"
    subprocess.run([sys.executable, "-c", program], check=True)
    os.write(go, b".")
    join(child)
    with open_guard() as reopened:
        assert raises(distjob.StaleToken, partial(reopened.admit, "vm", OLD))


def leave_guard_unused():
    inherit_guard(use=False)


def fork_inside_guard():
    guard = open_guard()
    guard._file.write(
        lambda _: join(start(lambda: os._exit(not raises(ClientClosed, open_guard, "fork"))))
    )
    guard.close()


def wait_for_guard_in_greenlets():
    """Two greenlets wait for a block of a child. In a second child, they give up their calls."""
    guard, (entered, enter), (left, leave) = open_guard(), os.pipe(), os.pipe()
    results, parent = [], os.getpid()

    def hold():
        os.close(leave)
        with guard.exclusively("vm", OLD):
            os.write(enter, b".")
            os.read(left, 1)

    def admit():
        try:
            results.append(guard.admit("vm", NEW))
        except distjob.DistjobError as error:
            results.append(type(error))
        halt_if_forked(parent)

    def check_results(expected):
        while len(results) < 2:
            time.sleep(0.01)
        assert results == [expected] * 2

    holder = start(hold)
    os.read(entered, 1)
    for _ in range(2):
        threading.Thread(target=admit).start()
    while len(namelocks._this_process().calls) < 2:
        time.sleep(0.01)
    guard.admit("other", OLD)
    join(start(lambda: (check_results(ClientClosed), os._exit(0))))
    assert not results
    os.write(leave, b".")
    check_results(None)
    join(holder)
    guard.close()


globals()[SCENARIO]()
