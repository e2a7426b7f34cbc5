"""A client keeps working after a signal handler has raised at a random moment of a begin or an end.

A timer sends real signals. Unlike the trace function of test_interrupted.py, they also reach the
standard library, the stores' client libraries and C code. The client runs in a child process,
because the possible failures are a hang and a crash.
"""

import json
import subprocess
import sys

import pytest

from support.fixtures.stores import settings_of

STORES = ("sqlite", "redis", "etcd", "zookeeper")

PROGRAM = """
import faulthandler, itertools, json, random, signal, sys, time, traceback
import distjob
from distjob.config import load

settings, seconds = json.loads(sys.argv[1]), int(sys.argv[2])
armed, sent, caught, stacks = False, 0, 0, {}

def interrupt(_, frame):
    global armed, sent
    if armed:
        armed, sent = False, sent + 1
        stacks[vm] = [f"{f.f_code.co_name}:{line}" for f, line in traceback.walk_stack(frame)]
        raise KeyboardInterrupt

def in_finalizer(unraisable):  # Python cannot raise there
    global caught
    caught += unraisable.exc_type is KeyboardInterrupt

def pair(vm, limited):
    with jobs.begin(vm, "modify", limits={f"host-of-{vm}": 1} if limited else None):
        pass

signal.signal(signal.SIGALRM, interrupt)
sys.unraisablehook = in_finalizer
with distjob.connect(load(settings | {"session": {"ttl": 20}})) as jobs:
    stop_at = time.monotonic() + seconds
    for number in itertools.count():
        faulthandler.dump_traceback_later(60, exit=True)
        vm, limited = f"vm-{number}", number // 20 % 2
        if number % 20 == 0:
            started = time.monotonic()
            pair(vm, limited)
            duration = min(time.monotonic() - started, 0.02)
            if started >= stop_at and sent >= 40:
                break
        try:
            try:
                armed = True
                signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-5, duration))
                pair(vm, limited)
            finally:
                armed = False
        except KeyboardInterrupt:
            caught += 1
    signal.setitimer(signal.ITIMER_REAL, 0)  # Python removes the handler when it exits
    give_up_at = time.monotonic() + 50
    while left := [*jobs.list(), *jobs.resources(), *jobs._state.holdings.by_key]:
        interrupted = [stack for vm, stack in stacks.items() if f"{vm}'" in repr(left)]
        assert time.monotonic() < give_up_at, (left, interrupted)
        time.sleep(0.05)
assert caught == sent, f"{sent - caught} exceptions did not reach the caller"
"""


@pytest.mark.parametrize("seconds", [1, pytest.param(30, marks=pytest.mark.third_tier)])
@pytest.mark.parametrize("store", STORES)
def test_client_works_and_holds_nothing_after_real_signals(
    store, seconds, request, quick_folder, fresh_namespace
):
    settings = json.dumps(settings_of(store, request, quick_folder, fresh_namespace))
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM, settings, str(seconds)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-5000:]
