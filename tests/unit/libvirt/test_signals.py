"""Signal handlers and finalizers can call libvirt, wherever they interrupt another call."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

PRELUDE = """
import signal, sys, threading, time
import distjob, distjob.libvirt, libvirt
from distjob.testing.memory import MemoryServer, MemoryStore

raw = libvirt.open("test:///default").lookupByName("test")
jobs, vm = distjob.Client(MemoryStore(MemoryServer()), wait=20), raw.UUIDString()

def domain():
    if sys.argv[1] == "Domains":
        return distjob.libvirt.Domains(jobs).domain(raw)
    distjob.libvirt.install(jobs)
    return raw

def send(number=signal.SIGTERM):
    signal.pthread_kill(threading.main_thread().ident, number)
"""
both_apis = pytest.mark.parametrize("api", ["install", "Domains"])


@pytest.fixture
def run(libvirt):
    """Provide a function that runs a script in the main thread of a new process."""

    def run(api, script):
        command = [sys.executable, "-c", PRELUDE + textwrap.dedent(script), api]
        return subprocess.check_output(command, text=True, timeout=100).split()

    return run


@both_apis
def test_handler_makes_a_call_at_each_function_of_another_call(run, api):
    script = """
        dom, results, position = domain(), [], 0
        signal.signal(signal.SIGTERM, handler := lambda *_: results.append(dom.setAutostart(0)))
        dom.setAutostart(0)

        def trace(*_):
            global count
            if (count := count + 1) == position:
                send()

        while len(results) == position:
            position, count = position + 1, 0
            sys.settrace(trace)
            dom.setAutostart(1)
            sys.settrace(None)
        print(100 < count < position, signal.getsignal(signal.SIGTERM) is handler, jobs.list())
    """
    assert run(api, script) == ["True", "True", "[]"]


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_signal_does_not_abort_a_plain_long_call(run, name):
    script = f"""
        def dump(self):
            send(signal.{name})
            print(threading.current_thread().name)

        libvirt.virDomain.coreDump = dump
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(raw.managedSave()))
        try:
            domain().coreDump()
        except (KeyboardInterrupt, SystemExit):
            print("stopped", jobs.list())
    """
    assert run("install", script) == ["MainThread", "stopped", "[]"]


def test_handler_makes_a_step_during_a_wrapped_long_call(run):
    script = """
        dom, handled = domain(), threading.Event()
        raw.coreDump = lambda: send() or handled.wait(30)
        signal.signal(signal.SIGTERM, lambda *_: (dom.suspend(), handled.set()))
        print(dom.coreDump(), jobs.list())
    """
    assert run("Domains", script) == ["True", "[]"]


def test_handler_ends_the_wait_of_a_wrapped_call_and_can_replace_itself(run):
    script = """
        def stop(number, _):
            signal.signal(number, signal.SIG_IGN)
            sys.exit(len(jobs.status(vm).waiters))

        def send_when_waiting():
            while not jobs.status(vm).waiters:
                time.sleep(0.01)
            send()

        signal.signal(signal.SIGTERM, stop)
        threading.Thread(target=send_when_waiting).start()
        with jobs.begin(vm, "modify"):
            try:
                domain().suspend()
            except SystemExit as exited:
                print(exited.code, signal.getsignal(signal.SIGTERM).name)
    """
    assert run("Domains", script) == ["1", "SIG_IGN"]


@pytest.mark.parametrize(("name", "is_made"), [("SIGTERM", True), ("SIGINT", False)])
def test_only_the_default_handler_ends_the_wait_of_a_plain_call(run, name, is_made):
    script = f"""
        def send_when_waiting():
            while not jobs.status(vm).waiters:
                time.sleep(0.01)
            send(signal.{name})
            stopped.wait({1 if is_made else 60})
            lease.end()

        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        lease, stopped = jobs.begin(vm, "modify"), threading.Event()
        threading.Thread(target=send_when_waiting).start()
        try:
            domain().suspend()
        except (KeyboardInterrupt, SystemExit):
            stopped.set()
            print(raw.state()[0] == libvirt.VIR_DOMAIN_PAUSED)
    """
    assert run("install", script) == [str(is_made)]


def test_child_that_is_forked_during_a_call_runs_its_handlers(run):
    script = """
        import os
        def fork(self):
            if not os.fork():
                send()
                os._exit(0)
            print(os.waitstatus_to_exitcode(os.wait()[1]))

        libvirt.virDomain.suspend = fork
        signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
        domain().suspend()
    """
    assert run("install", script) == ["7"]


@both_apis
def test_garbage_collector_runs_no_finalizer_during_a_call(run, api, tmp_path):
    script = f"""
        import gc
        class Guest:
            def __del__(self):
                results.append(dom.setAutostart(0))

        dom, results, kept = domain(), [], []
        distjob.libvirt.install("sqlite:///{tmp_path}/jobs.db")
        gc.collect()
        for _ in range(40):
            guest = Guest()
            guest.cycle, guest = guest, None
            kept.append([set() for _ in range(40)])
            dom.setAutostart(1)
        gc.collect()
        print(len(results))
    """
    assert run(api, script) == ["40"]


def test_handler_of_c_code_stays_in_front_of_pythons(run):
    script = """
        import faulthandler
        signal.signal(signal.SIGTERM, lambda *_: print("handled"))
        faulthandler.register(signal.SIGTERM, sys.stdout, all_threads=False, chain=True)
        domain().suspend()
        send()
    """
    assert {"Stack", "handled"} <= set(run("install", script))
