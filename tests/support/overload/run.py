"""Measure clients on a slow, overloaded or frozen store. Exit with 1 if a target is missed.

Run it with ``PYTHONPATH=tests python -m support.overload.run``.
docs/explanation/benchmarks.md describes the method.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from support.overload import measures
from support.overload.processes import THIS_CHECKOUT

APIS = ("blocking", "asyncio")


def checkout(text: str) -> Path:
    if not (Path(text) / "distjob" / "__init__.py").exists():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of distjob")
    return Path(text).resolve()


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    def add(measure, **selections) -> argparse.ArgumentParser:
        text = measure.__doc__
        command = commands.add_parser(measure.__name__, help=text, description=text)
        command.set_defaults(measure=measure)
        for name, choices in {"store": measures.NAMES, **selections}.items():
            command.add_argument(f"--{name}", nargs="+", choices=choices, default=list(choices))
        command.add_argument("--scale", type=float, default=1.0, help="below 1 for a trial run")
        return command

    add(measures.surge, api=APIS, case=measures.SURGES)
    add(measures.burst, api=APIS)
    slow = add(measures.slow, api=APIS)
    slow.add_argument("--delay", type=float, default=1.5, help="in seconds")
    frozen = add(measures.frozen, api=APIS, case=("follower", "leader"))
    healthy = add(measures.healthy, api=APIS, case=("pairs", "tasks"))
    for command, rounds in (frozen, 1), (healthy, 3):
        command.add_argument("base", type=checkout, help="the checkout to compare with")
        command.add_argument("--rounds", type=int, default=rounds, help="each has new processes")
    curve = add(measures.curve)
    curve.add_argument("--api", choices=APIS, default="asyncio")
    curve.add_argument("--factors", nargs="+", type=float, default=[0.5, 1, 1.5, 2, 4])
    curve.add_argument("--base", type=checkout, help="also plot this checkout, on Redis")
    curve.add_argument("--base-name", default="base", help="its name in the legend")
    curve.add_argument("--output", type=Path, default=THIS_CHECKOUT / "docs/images/overload.svg")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> int:
    options, results = parse(arguments), []
    for line in options.measure(options):
        print(options.measure.__name__, line, flush=True)
        results += line.targets.values()
    return 0 if results and all(results) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    sys.exit(main(sys.argv[1:]))
