"""A ``with`` statement leaves no lock held, wherever a signal handler raises."""

import _thread
import re
import signal
import sys
import threading
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from distjob import Client
from distjob._util import locks
from distjob.testing.memory import MemoryServer, MemoryStore
from support.interrupts import interrupt

ROOT = Path(__file__).parents[2]


@pytest.fixture(params=[threading.Lock, threading.RLock], ids=["Lock", "RLock"])
def new_lock(request):
    return request.param


@pytest.fixture(params=["as needed", "wrapped"])
def _wrapping(request, monkeypatch):
    """Repeat a test with the wrapper, also on a Python that does not need it."""
    if request.param == "wrapped":
        monkeypatch.setattr(locks, "WITH_CAN_LEAK", True)


def enter(lock):
    with lock:
        pass


def assert_not_held(lock):
    with pytest.raises(RuntimeError):
        lock.release()


def signal_at_acquisition(lock, call):
    """Run ``call``, with a signal that is pending when it acquires ``lock``."""
    is_held, is_called = threading.Event(), threading.Event()

    def hold():
        with lock:
            is_held.set()
            is_called.wait()
            _thread.interrupt_main(signal.SIGUSR2)  # this does not wake the main thread

    def start_call():
        is_called.set()
        call()

    interval = sys.getswitchinterval()
    handler = signal.signal(signal.SIGUSR2, signal.default_int_handler)
    sys.setswitchinterval(60)  # the holder continues only when the call blocks
    (holder := threading.Thread(target=hold)).start()
    try:
        is_held.wait()
        with pytest.raises(KeyboardInterrupt):
            start_call()
    finally:
        sys.setswitchinterval(interval)
        holder.join()
        signal.signal(signal.SIGUSR2, handler)


@pytest.mark.usefixtures("_wrapping")
def test_signal_at_the_acquisition_leaves_the_lock_free(new_lock):
    lock = locks.signal_safe(new_lock())
    signal_at_acquisition(lock, lambda: enter(lock))
    assert_not_held(lock)


@pytest.mark.usefixtures("_wrapping")
def test_exception_at_any_point_leaves_the_lock_free(new_lock):
    lock = locks.signal_safe(new_lock())
    for point in count():
        error = interrupt(lambda: enter(lock), point)
        assert_not_held(lock)
        if not error:
            break
    assert point > 1


@pytest.mark.usefixtures("_wrapping")
def test_exception_in_an_inner_block_keeps_the_outer_block_locked():
    lock = locks.signal_safe(threading.RLock())
    for point in count():
        lock.acquire()
        error = interrupt(lambda: enter(lock), point)
        lock.release()
        assert_not_held(lock)
        if not error:
            break


@pytest.mark.usefixtures("_wrapping")
def test_exit_stack_holds_and_releases_the_lock():
    lock = locks.signal_safe(threading.Lock())
    with ExitStack() as stack:
        stack.enter_context(lock)
        assert not lock.acquire(blocking=False)
    assert_not_held(lock)


@pytest.mark.usefixtures("_wrapping")
def test_client_works_after_a_signal_at_the_acquisition_of_its_lock():
    with Client(MemoryStore(MemoryServer())) as jobs:
        lock = jobs._router.first.runner.lock
        signal_at_acquisition(lock, lambda: jobs.begin("vm", "modify"))
        assert_not_held(lock)
        jobs.begin("vm", "modify").end()


def test_calls_enter_no_unprotected_lock():
    exempt = (
        "testing",
        "hypervisor",  # the agent does not continue after an exception from a signal handler
        "worker/steps.py",  # only the handler of one attempt takes this lock
    )
    unprotected = []
    for file in [*ROOT.glob("distjob/**/*.py"), *ROOT.glob("backends/**/*.py")]:
        if any(file.is_relative_to(ROOT / "distjob" / name) for name in exempt):
            continue
        source = file.read_text()
        unprotected += [
            f"{file}: {name}"
            for name in re.findall(r"\b(\w+) = \[?threading\.R?Lock\(\)", source)
            if re.search(rf"^ *with .*\b{name}\b", source, re.MULTILINE)
        ]
    assert not unprotected, "use signal_safe if the main thread can take these locks"
