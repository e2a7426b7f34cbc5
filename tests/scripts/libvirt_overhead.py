"""Measure what ``distjob libvirt exec`` adds to a process, and ``install()`` to a changing call.

    python tests/scripts/libvirt_overhead.py [--store URL] [--pairs N]

Each figure is the median of pairs, whose two halves run in alternating order. The calls go to a
guest of a private daemon with QEMU. The default store is a Redis server that the program starts.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter

sys.path.insert(0, str(Path(__file__).parents[1]))  # for the package `support`

import libvirt

import distjob
from distjob.cli.libvirt.exec import STARTUP
from distjob.libvirt import install
from distjob.libvirt._process.native import unpatched
from distjob.testing.contract import try_until
from support.fixtures.stores import create_namespace
from support.plugins.processes import started
from support.servers import free_port
from support.under_exec import QemuHost, started_host

Action = Callable[[], object]


def compare(name: str, plain: Action, with_jobs: Action, pairs: int, reset: Action = tuple) -> None:
    """Print one row. ``reset`` runs before each action, and is not timed."""
    times: dict[Action, list[float]] = {plain: [], with_jobs: []}
    for number in range(pairs + 1):
        for action in (plain, with_jobs)[:: 1 if number % 2 else -1]:
            reset()
            start = perf_counter()
            action()
            times[action].append(1000 * (perf_counter() - start))
    both = list(zip(times[plain], times[with_jobs], strict=True))[1:]  # the first pair warms up
    base, added = median(a for a, _ in both), median(b - a for a, b in both)
    print(f"| {name} | {base:.1f} | {added:+.1f} | {median(b / a for a, b in both):.2f} |")


def measure_start(store: str, pairs: int) -> None:
    plain = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    below = plain | {"PYTHONPATH": str(STARTUP), "DISTJOB_EXEC_STORE": store}
    run = partial(subprocess.run, check=True, env=plain)
    for code in ("pass", "import libvirt"):
        python = [sys.executable, "-c", code]
        name = f"`python -c '{code}'` below `exec`"
        compare(name, partial(run, python), partial(run, python, env=below), pairs)
    wrapped = [sys.executable, "-m", "distjob", "libvirt", "exec", "--store", store, "true"]
    compare("`exec` itself, with `true`", partial(run, ["true"]), partial(run, wrapped), pairs)


def measure_calls(host: QemuHost, pairs: int) -> None:
    guest = host.define()
    xml = guest.XMLDesc()

    def compare_call(owner: object, name: str, *args: object, reset: Action = tuple) -> None:
        calls = (partial(unpatched(owner, name), *args), partial(getattr(owner, name), *args))
        compare(f"`{name}`", *calls, pairs, reset)

    def stop() -> None:
        if guest.isActive():
            unpatched(guest, "destroy")()

    def start() -> None:
        if not guest.isActive():
            unpatched(guest, "create")()
        elif guest.state()[0] == libvirt.VIR_DOMAIN_PAUSED:
            unpatched(guest, "resume")()

    compare_call(host.conn, "defineXML", xml, reset=guest.XMLDesc)
    compare_call(guest, "setMemoryFlags", 32768, libvirt.VIR_DOMAIN_AFFECT_CONFIG)
    compare_call(guest, "create", reset=stop)
    compare_call(guest, "suspend", reset=start)
    compare_call(guest, "destroy", reset=start)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--store", metavar="URL")
    parser.add_argument("--pairs", type=int, default=15)
    options = parser.parse_args()
    with ExitStack() as stack:
        store = options.store or f"redis://127.0.0.1:{(port := free_port())}"
        if not options.store:
            server = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
            stack.enter_context(started(server, stdout=subprocess.DEVNULL))
            try_until(lambda: create_namespace(store))
        print("| what | plain (ms) | added (ms) | ratio |\n|---|---|---|---|")
        measure_start(store, options.pairs)
        host = stack.enter_context(started_host((5, 5)))
        install(stack.enter_context(distjob.connect(store)))
        measure_calls(host, options.pairs)


if __name__ == "__main__":
    main()
