"""With ``keepalive=``, a real daemon refuses the call of a controller whose job has expired.

In each round a controller stalls at a random point of a call that sets a guest's title. The test
waits for the job, sets another title, ends the stall, and reads the title again.

`make stale-call-campaign SEED=7` runs 20 rounds, and calls of a minute. It passes its
options in the environment variable DISTJOB_STALE_CALLS.
"""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from selectors import EVENT_READ
from typing import NamedTuple

import pytest

import distjob
from distjob.testing.tcp_proxy import Proxy
from support.plugins.processes import started
from support.under_exec import (
    QemuHost,
    environment,
    exec_command,
    set_title,
    started_host,
    title_of,
    write_settings,
)
from support.wait import until

OPTIONS = dict(pair.split("=") for pair in os.environ.get("DISTJOB_STALE_CALLS", "").split())
ROUNDS = int(OPTIONS.get("ROUNDS", "4"))
SEED = int(OPTIONS.get("SEED", "1"))
CALL_SECONDS = float(OPTIONS.get("CALL_SECONDS", "11"))
KEEPALIVE, TTL = (1, 3), 10
CONTROLLER = Path(__file__).parents[2] / "scripts" / "stalling_controller.py"
FAULTS = ("freeze", "gil", "partition", "outage, then freeze")
APIS = ("exec", "Domains", "asyncio")
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}

pytestmark = [pytest.mark.xdist_group("programs"), pytest.mark.timeout(300 + 20 * ROUNDS)]


@pytest.fixture(scope="module")
def host() -> Iterator[QemuHost]:
    with started_host(KEEPALIVE) as running:
        yield running


class DaemonProxy(Proxy):
    """Forwards connections to the daemon's Unix socket."""

    def _accept_client(self) -> None:
        client, _ = self._listener.accept()
        server = socket.socket(socket.AF_UNIX)
        server.connect(str(self._target))
        self._clients.add(client)
        self._peers |= {client: server, server: client}
        for end in (client, server):
            self._selector.register(end, EVENT_READ)


class Round(NamedTuple):
    api: str
    fault: str
    point: float
    outage: float
    """The seconds for which the store is unreachable before the call, if that is the fault."""


def plan_rounds() -> list[Round]:
    """Choose the rounds. Each fault first comes at the last point, which is after every check."""
    rng = random.Random(SEED)
    return [
        Round(
            APIS[(number + SEED) % len(APIS)],
            FAULTS[number % len(FAULTS)],
            1 if number < len(FAULTS) or rng.random() < 0.4 else round(rng.random(), 3),
            round(rng.uniform(0.3, 0.8) * TTL, 1),
        )
        for number in range(ROUNDS)
    ]


def play(host: QemuHost, redis, namespace: str, keepalive, plan: Round) -> tuple[bool, str]:
    """Return whether the stale call has changed the guest, and the controller's last words."""
    guest = host.define()
    vm = guest.UUIDString()
    common = {"namespace": namespace, "session": {"ttl": TTL}, "disposable": True}
    with ExitStack() as stack:
        to_store = stack.enter_context(Proxy((redis.host, redis.port)))
        to_daemon = stack.enter_context(DaemonProxy(host.socket))
        config = write_settings(
            host.folder / f"{vm}.yaml",
            common | {"redis": {"url": f"redis://{to_store.address}"}, "disposable": True},
        )
        stall = plan.fault.removeprefix("outage, then ")
        command = [
            *(exec_command(config, keepalive) if plan.api == "exec" else ()),
            *(sys.executable, CONTROLLER, plan.api, f"qemu+tcp://{to_daemon.address}/session"),
            *(vm, config, json.dumps(keepalive), stall, str(plan.point)),
        ]
        controller = stack.enter_context(started(command, env=environment(), **PIPES))
        jobs = stack.enter_context(
            distjob.connect(common | {"redis": {"url": redis.url}, "disposable": True})
        )
        assert controller.stdout.readline() == "ready\n"
        if stall != plan.fault:
            to_store.stall()
            threading.Event().wait(plan.outage)
        print(file=controller.stdin)
        said = controller.stdout.readline()
        if stall == "partition":
            to_store.stall()
            to_daemon.stall()
            print(file=controller.stdin)
        with jobs.begin(vm, "modify", wait=120):
            set_title(guest, "new")
            to_daemon.flow()
            controller.send_signal(signal.SIGCONT)
            if stall == "gil":
                print(file=controller.stdin)
            if said == "stalled\n":
                said = controller.stdout.readline()
            assert said, "the controller has crashed"
            return title_of(guest) != "new", said.strip()


def test_stale_calls_land_only_without_keepalive(host, redis_server, fresh_namespace) -> None:
    rounds = plan_rounds()
    with ThreadPoolExecutor(2 * len(FAULTS)) as pool:
        runs = {
            name: pool.map(partial(play, host, redis_server, fresh_namespace, values), rounds)
            for name, values in (("with", KEEPALIVE), ("without", None))
        }
        results = {name: list(run) for name, run in runs.items()}
    for name, outcomes in results.items():
        print(f"\n{name} keepalive: {sum(stale for stale, _ in outcomes)} stale calls in {ROUNDS}")
        for plan, (stale, said) in zip(rounds, outcomes, strict=True):
            verdict = "STALE" if stale else "ok"
            print(f"  {verdict:5} {plan.api:7} {plan.fault:19} at {plan.point:<5} {said[:70]}")
    assert not any(stale for stale, _ in results["with"])
    assert all(stale for stale, _ in results["without"][:3])


NEARLY_EXPIRED = """
import sys, time, distjob, libvirt
from distjob.libvirt import Domains
uri, vm, settings = sys.argv[1:]
domains = Domains(distjob.connect(settings), keepalive=(1, 3))
dom = domains.domain(libvirt.open(uri).lookupByUUIDString(vm))
with dom.job("modify") as held:
    print("held", flush=True)
    while held.lease.remaining >= 5:
        time.sleep(0.01)
    print("late", flush=True)
    dom.setMetadata(libvirt.VIR_DOMAIN_METADATA_TITLE, "made", None, None, 2)
    print(held.lease.remaining >= 4.5, flush=True)
"""


@pytest.mark.parametrize("recovers", [True, False])
def test_call_near_the_deadline_waits_for_a_renewal(
    host, redis_server, fresh_namespace, start, tmp_path, recovers
) -> None:
    guest = host.define()
    set_title(guest, "not made")
    with Proxy((redis_server.host, redis_server.port)) as proxy:
        settings = {
            "namespace": fresh_namespace,
            "redis": {"url": f"redis://{proxy.address}"},
            "disposable": True,
        }
        config = write_settings(tmp_path / "distjob.yaml", settings)
        command = [sys.executable, "-c", NEARLY_EXPIRED, host.uri, guest.UUIDString(), config]
        controller = start(command, env=environment(), stderr=subprocess.PIPE, **PIPES)
        assert controller.stdout.readline() == "held\n"
        proxy.refuse()
        assert controller.stdout.readline() == "late\n"
        if recovers:
            proxy.accept()
        output, errors = controller.communicate()
    assert (output, title_of(guest)) == (("True\n", "made") if recovers else ("", "not made"))
    assert ("LeaseLost" in errors) != recovers


LONG_CALLS = """
import sys, libvirt
from concurrent.futures import ThreadPoolExecutor
conn = libvirt.open(sys.argv[1])
first, second = map(conn.lookupByName, sys.argv[2:])
with ThreadPoolExecutor() as pool:
    calls = [pool.submit(first.suspend), pool.submit(second.managedSave)]
print([call.result() for call in calls])
"""


def test_long_calls_are_not_cut(host, start, tmp_path) -> None:
    guests = [host.define(), host.define()]
    config = write_settings(tmp_path / "distjob.yaml", {"sqlite": {"path": "jobs.db"}})
    command = [sys.executable, "-c", LONG_CALLS, host.uri, *(guest.name() for guest in guests)]
    with distjob.connect(config) as jobs, ExitStack() as frozen:
        for guest in guests:
            guest.create()
            os.kill(pid := host.qemu_pid(guest), signal.SIGSTOP)  # its monitor does not answer
            frozen.callback(os.kill, pid, signal.SIGCONT)
        program = start([*exec_command(config, KEEPALIVE), *command], env=environment(), **PIPES)
        until(lambda: all(jobs.status(guest.UUIDString()).holders for guest in guests), 120)
        with pytest.raises(subprocess.TimeoutExpired):
            program.wait(CALL_SECONDS)
        frozen.close()
        assert program.communicate()[0] == "[0, 0]\n"
    assert guests[1].hasManagedSaveImage()
    print(f"\na short and a long call that each lasted {CALL_SECONDS:g} s have succeeded")
