"""distjob leaves a program's event loop, signal handlers and connections as they are without it."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
import textwrap
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace

import pytest

import distjob
from support.servers import require_libvirt
from support.under_exec import environment, started_host, write_settings
from support.wait import until

pytestmark = [pytest.mark.xdist_group("programs"), pytest.mark.timeout(180)]
PRELUDE = """
import asyncio, gc, inspect, signal, sys, threading, warnings
import distjob, distjob.aio, distjob.libvirt, distjob.libvirt.aio, libvirt, libvirtaio
API, URI, VM, SETTINGS = sys.argv[1:]
if API == "install":
    warnings.simplefilter("error", RuntimeWarning)
    distjob.libvirt.install(SETTINGS)
    wrap = lambda raw: raw
elif API == "Domains":
    wrap = distjob.libvirt.Domains(distjob.connect(SETTINGS)).domain

def lookup():
    return libvirt.open(URI).lookupByUUIDString(VM)

def run_loop():
    libvirt.virEventRegisterDefaultImpl()
    loop = lambda: list(iter(libvirt.virEventRunDefaultImpl, None))
    threading.Thread(target=loop, daemon=True).start()

async def wrapper():
    if API != "AsyncDomains":
        return wrap
    return distjob.libvirt.aio.AsyncDomains(await distjob.aio.connect(SETTINGS)).domain

async def done(result):
    return await result if inspect.isawaitable(result) else result
"""
BLOCKING = ["install", "Domains"]


@pytest.fixture(scope="module")
def host():
    with started_host((1, 3)) as running:
        yield running


@pytest.fixture
def lab(host, tmp_path):
    """Provide a running guest, a client, and a way to start a program that uses the guest."""
    store = {"path": "jobs.db", "busy_timeout": 30}
    settings = {"sqlite": store, "job": {"wait": 60}, "session": {"ttl": 120}}
    config, guest = write_settings(tmp_path / "distjob.yaml", settings), host.define()
    libvirt, vm = require_libvirt(), guest.UUIDString()

    @contextmanager
    def program(api, script):
        code = PRELUDE + textwrap.dedent(script)
        command = [sys.executable, "-u", "-c", code, api, host.uri, vm, config]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=environment(), text=True, **pipes) as child:
            try:
                yield child
            finally:
                child.kill()

    guest.create()
    with distjob.connect(config) as jobs:
        yield SimpleNamespace(libvirt=libvirt, guest=guest, vm=vm, jobs=jobs, program=program)
    with suppress(libvirt.libvirtError):
        guest.destroy()


IN_CALLBACK = """
    run_loop()
    raw, finished = lookup(), threading.Event()
    def work(*_):
        try:
            print("ready"); input()
            print(wrap(raw).setAutostart(0))
        finally:
            finished.set()
    raw.connect().domainEventRegisterAny(raw, libvirt.VIR_DOMAIN_EVENT_ID_LIFECYCLE, work, None)
    wrap(raw).suspend()
    finished.wait()
"""
IN_COROUTINE = """
    async def main():
        libvirtaio.virEventRegisterAsyncIOImpl()
        dom = wrap(lookup())
        dom.suspend()
        print("ready"); input()
        print(dom.setAutostart(0))
    asyncio.run(main(), debug=True)
"""
IN_BLOCK = IN_COROUTINE.replace("print(dom.set", "with dom.job('modify'): print(dom.set")
SILENT = """
    import os, select
    sockets = []
    libvirt.virEventRegisterImpl(lambda fd, *_: sockets.append(fd) or 1, *[lambda *_: 1] * 5)
    conn = libvirt.open(URI)
    while select.select(sockets, [], []) and os.read(sockets[0], 1000):
        pass
    os._exit(0)
"""
"""Exits when the daemon has closed its connection, on which nothing answers."""


@pytest.mark.parametrize(
    ("api", "script", "obstacle"),
    [
        pytest.param("install", IN_CALLBACK, "job", id="callback", marks=pytest.mark.second_tier),
        pytest.param("install", IN_COROUTINE, "job", id="coroutine"),
        pytest.param("install", IN_COROUTINE, "store", id="stalled store"),
        pytest.param("Domains", IN_CALLBACK, "job", id="Domains"),
        pytest.param("Domains", IN_BLOCK, "job", id="block"),
    ],
)
def test_connection_survives_a_wait_in_the_event_loop(lab, tmp_path, api, script, obstacle):
    with lab.program(api, script) as child, closing(sqlite3.connect(tmp_path / "jobs.db")) as store:
        assert child.stdout.readline() == "ready\n"
        with lab.jobs.begin(lab.vm, "modify"):
            if obstacle == "store":
                store.execute("BEGIN IMMEDIATE")
            print(file=child.stdin, flush=True)
            with lab.program("plain", SILENT) as control:
                assert control.wait() == 0
            store.rollback()
        assert child.stdout.readline() == "0\n"


@pytest.mark.parametrize(
    "api", [*BLOCKING, pytest.param("AsyncDomains", marks=pytest.mark.second_tier)]
)
@pytest.mark.parametrize("raw", ["lookup()", "libvirt.open('test:///default').lookupByID(1)"])
def test_events_arrive_under_libvirtaio(lab, api, raw):
    script = f"""
        async def main():
            libvirtaio.virEventRegisterAsyncIOImpl()
            raw, events = {raw}, asyncio.Queue()
            dom, note = (await wrapper())(raw), lambda *args: events.put_nowait(args[2])
            raw.connect().domainEventRegisterAny(raw, 0, note, None)
            for call, event in dict(destroy="STOPPED", create="STARTED").items():
                await done(getattr(dom, call)())
                async with asyncio.timeout(30):
                    while await events.get() != getattr(libvirt, "VIR_DOMAIN_EVENT_" + event):
                        pass
            print("all arrived")
        asyncio.run(main(), debug=True)
    """
    with lab.program(api, script) as child:
        assert child.stdout.readline() == "all arrived\n"


@pytest.mark.parametrize("api", BLOCKING)
def test_signal_handler_can_change_the_guest_of_the_interrupted_call(lab, host, api):
    script = """
        dom = wrap(lookup())
        signal.signal(signal.SIGTERM, lambda *_: (print(dom.resume()), sys.exit()))
        dom.suspend()
        input()
    """
    os.kill(qemu := host.qemu_pid(lab.guest), signal.SIGSTOP)
    with lab.program(api, script) as child:
        until(lambda: lab.guest.controlInfo()[0] == lab.libvirt.VIR_DOMAIN_CONTROL_OCCUPIED, 100)
        child.terminate()
        os.kill(qemu, signal.SIGCONT)
        assert (child.stdout.readline(), child.wait()) == ("0\n", 0)
    assert (lab.guest.state()[0], lab.jobs.list()) == (lab.libvirt.VIR_DOMAIN_RUNNING, [])


@pytest.mark.parametrize("api", [*BLOCKING, "AsyncDomains"])
def test_guest_with_autodestroy_stops_when_the_program_drops_its_connection(lab, api):
    script = """
        async def main():
            gc.disable()
            wrap = await wrapper()
            dom = wrap(lookup())
            await done(dom.destroy())
            await done(dom.createWithFlags(libvirt.VIR_DOMAIN_START_AUTODESTROY))
            try:
                await done(dom.create())
            except libvirt.libvirtError:
                del dom
                print("dropped")
            await asyncio.to_thread(input)
        asyncio.run(main())
    """
    with lab.program(api, script) as child:
        assert child.stdout.readline() == "dropped\n"
        until(lambda: not lab.guest.isActive(), 60)
