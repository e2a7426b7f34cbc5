"""The event loop and the checks of ``keepalive=``, against a real daemon.

libvirt's event loop cannot be unregistered, so each test runs its controller in a new process.
"""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.under_exec import QemuHost, environment, started_host, write_settings

pytestmark = [pytest.mark.xdist_group("programs"), pytest.mark.timeout(300)]
Run = Callable[..., subprocess.CompletedProcess[str]]
PRELUDE = """
import asyncio, os, sys, threading, time
import distjob, distjob.aio, libvirt
from distjob.libvirt import Domains, install
from distjob.libvirt.aio import AsyncDomains
URI, VM, SETTINGS = sys.argv[1:]
KEEPALIVE, IDLE = (1, 3), 6  # the daemon closes a silent connection after 4 s

def lookup():
    return libvirt.open(URI).lookupByUUIDString(VM)

def attempt(call):
    try:
        print(call())
    except (libvirt.libvirtError, distjob.DistjobError) as error:
        print(error)
"""
NO_KEEPALIVE = "the connection to libvirt has no keep-alive"


@pytest.fixture(scope="module")
def host() -> Iterator[QemuHost]:
    with started_host((1, 3)) as running:
        yield running


@pytest.fixture
def run(host, tmp_path) -> Run:
    """Provide a function that runs a script with a new guest, and returns its output."""
    config = write_settings(tmp_path / "distjob.yaml", {"sqlite": {"path": "jobs.db"}})

    def run(script: str, first: str = "") -> subprocess.CompletedProcess[str]:
        code = first + PRELUDE + textwrap.dedent(script)
        command = [sys.executable, "-c", code, host.uri, host.define().UUIDString(), config]
        done = subprocess.run(
            command, env=environment(), capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done

    return run


@pytest.mark.second_tier
def test_connection_without_keepalive_is_refused_before_any_change(run) -> None:
    done = run("""
        early, local = lookup(), libvirt.open("test:///default").lookupByName("test")
        early.create()
        domains = Domains(distjob.connect(SETTINGS), keepalive=KEEPALIVE)
        dom, good = domains.domain(early), domains.domain(lookup())
        attempt(dom.suspend)
        attempt(dom.destroy)
        attempt(dom.job("modify").__enter__)
        attempt(dom.adopt("save").__enter__)
        attempt(lambda: domains.defineXML(early.connect(), early.XMLDesc()))
        attempt(domains.domain(local).suspend)
        attempt(lambda: good.migrate3(early.connect(), {}, 0))

        async def main():
            async with distjob.aio.connect(SETTINGS) as jobs:
                await AsyncDomains(jobs, keepalive=KEEPALIVE).domain(early).suspend()

        attempt(lambda: asyncio.run(main()))
        install(SETTINGS, keepalive=KEEPALIVE)
        attempt(early.suspend)
        print(dom.state()[0] == libvirt.VIR_DOMAIN_RUNNING, good.destroy())
    """)
    *refusals, last = done.stdout.splitlines()
    assert [NO_KEEPALIVE in line for line in refusals] == [True] * 9
    assert last == "True 0"


IDLE_THEN_CHANGE = """
install(SETTINGS, keepalive=KEEPALIVE)
{loop}
dom = lookup()
time.sleep(IDLE)
attempt(lambda: dom.setAutostart(0))
"""
OWN_LOOP = """
libvirt.virEventRegisterDefaultImpl()
def loop():
    while True:
        libvirt.virEventRunDefaultImpl()
threading.Thread(target=loop, name="own", daemon=True).start()
"""


def test_idle_connection_stays_open_with_threads_eventlet_and_gevent(run) -> None:
    patches = (
        "",
        "import eventlet; eventlet.monkey_patch()",
        "import gevent.monkey; gevent.monkey.patch_all()",
    )
    with ThreadPoolExecutor() as pool:
        results = pool.map(lambda first: run(IDLE_THEN_CHANGE.format(loop=""), first), patches)
        outputs = [(done.stdout, "libvirt:" in done.stderr) for done in results]
    assert outputs == [("0\n", False)] * len(patches)


def test_event_loop_that_the_program_registers_after_install_gets_the_events(run) -> None:
    done = run("""
        import libvirtaio
        install(SETTINGS, keepalive=KEEPALIVE)

        async def main():
            libvirtaio.virEventRegisterAsyncIOImpl()
            dom, threads = lookup(), asyncio.Queue()
            note = lambda *_: threads.put_nowait(threading.current_thread().name)
            kind = libvirt.VIR_DOMAIN_EVENT_ID_LIFECYCLE
            dom.connect().domainEventRegisterAny(dom, kind, note, None)
            dom.undefine()
            print(await threads.get(), flush=True)
            os._exit(0)

        asyncio.run(main())
    """)
    assert done.stdout == "MainThread\n"


@pytest.mark.parametrize("loop", ["", OWN_LOOP], ids=["distjob's loop", "own loop"])
def test_check_leaves_the_programs_own_keepalive_on(run, loop) -> None:
    done = run(f"""{loop}
domains = Domains(distjob.connect(SETTINGS), keepalive=KEEPALIVE)
first, second = lookup(), lookup()
first.connect().setKeepAlive(5, 3)
for raw in (first, second):
    domains.domain(raw).setAutostart(0)
    attempt(lambda: raw.connect().setKeepAlive(5, 3))  # fails after a stop of the timer
""")
    assert done.stdout == "0\n0\n"


def test_forked_child_makes_its_calls_and_is_warned(run) -> None:
    done = run("""
        install(SETTINGS, keepalive=KEEPALIVE)
        dom = lookup()
        if not os.fork():
            print(lookup().setAutostart(0), flush=True)
            os._exit(0)
        os.wait()
        print(dom.setAutostart(0))
    """)
    assert done.stdout == "0\n0\n"
    assert "does not run in a forked child" in done.stderr


def test_ttl_that_is_too_short_is_refused(run) -> None:
    done = run("""
        attempt(lambda: Domains(distjob.connect(SETTINGS), keepalive=(5, 5)))
        attempt(lambda: install(SETTINGS, keepalive=(5, 5)) or lookup().setAutostart(0))
    """)
    assert done.stdout.count("needs a session.ttl of at least 63 s, got 10 s") == 2
