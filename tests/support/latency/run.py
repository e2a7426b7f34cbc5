"""Measure distjob on private stores with 2 ms for a round trip and for a disk sync.

Run it with ``PYTHONPATH=tests python -m support.latency.run``.
docs/development/benchmarks.md describes the method.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from distjob.bench import workers
from distjob.bench.comparison import MeasurementFailed
from distjob.bench.context import BenchContext
from distjob.bench.output import markdown
from distjob.bench.results import Report, ResultRow
from distjob.bench.run import _machine, _versions
from support.latency import measures
from support.latency.plot import render
from support.latency.servers import delayed_store
from support.overload.measures import NAMES
from support.overload.processes import THIS_CHECKOUT

TITLES = {
    "pair": "begin and end a job without contention",
    "hand-over": "from the start of a release to the next grant",
    "evacuation": "migrations wait for the limits of hosts",
}


def locks(options: argparse.Namespace) -> None:
    """Measure the pair and the hand-over beside other locks, and save each store's results."""
    options.results.mkdir(parents=True, exist_ok=True)
    for kind in options.store:
        with delayed_store(kind, quick=options.quick) as bench:
            rows = list(measures.pairs(bench, options.rounds))
            rows += measures.hand_overs(bench, options.rounds, options.pause)
            report = print_report(bench, rows, quick=options.quick)
        (options.results / f"{kind}.json").write_bytes(msgspec.json.encode(report))


def evacuation(options: argparse.Namespace) -> None:
    """Measure evacuations with migrations that average 5 s."""
    for kind in options.store:
        with delayed_store(kind, quick=options.quick) as bench:
            rows = list(measures.evacuations(bench, options.plan))
            print_report(bench, rows, quick=options.quick)


def plot(options: argparse.Namespace) -> None:
    """Draw the results that `locks` has saved."""
    reports = {}
    for kind in options.store:
        file = options.results / f"{kind}.json"
        if not file.exists():
            raise MeasurementFailed(f"{file} is missing; run `locks --store {kind}` first")
        reports[kind] = msgspec.json.decode(file.read_bytes(), type=Report)
        if reports[kind].quick and not options.quick:
            raise MeasurementFailed(f"{file} is from a trial; run `locks` without --quick")
    options.output.write_text(render(reports))


def print_report(bench: BenchContext, rows: Sequence[ResultRow], *, quick: bool) -> Report:
    """Print ``rows`` and return their report. Raise `MeasurementFailed` if a lock has failed."""
    modules = [bench.locks[row.who].module for row in rows if row.who in bench.locks]
    report = Report(
        made=datetime.now(UTC).date().isoformat(),
        quick=quick,
        server=bench.baseline.server,
        machine=_machine(),
        versions=_versions(bench.baseline.library, *modules),
        lines=rows,
    )
    print(*markdown(report, TITLES), "", sep="\n", flush=True)
    for row in rows:
        if row.reason:
            raise MeasurementFailed(f"{row.measure} with {row.who} failed: {row.reason}")
    return report


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    def add(action, **selections) -> argparse.ArgumentParser:
        text = action.__doc__
        command = commands.add_parser(action.__name__, help=text, description=text)
        command.set_defaults(action=action)
        for name, choices in {"store": NAMES, **selections}.items():
            command.add_argument(f"--{name}", nargs="+", choices=choices, default=list(choices))
        command.add_argument("--quick", action="store_true", help="a trial with tiny sizes")
        return command

    measure, draw = add(locks), add(plot)
    measure.add_argument("--rounds", type=int, default=7)
    measure.add_argument(
        "--pause", type=float, default=measures.PAUSE_SECONDS, help="seconds after each job"
    )
    draw.add_argument("--output", type=Path, default=THIS_CHECKOUT / "docs/images/latency.svg")
    for command in measure, draw:
        command.add_argument("--results", type=Path, default=THIS_CHECKOUT / "build/latency")
    add(evacuation, plan=measures.EVACUATIONS)
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> None:
    options = parse(arguments)
    # Each worker imports this file again, so the fork server loads its imports once for all.
    workers.preload("support.latency.plot", *(f"distjob_{kind}" for kind in options.store))
    try:
        options.action(options)
    except MeasurementFailed as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    main(sys.argv[1:])
