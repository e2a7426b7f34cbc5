"""Stress `begin_many` with processes that repeatedly hold three random VMs out of ten.

    python tests/scripts/crossing.py --config distjob.yaml --processes 100

The program prints a summary as JSON. It fails if two processes held the same VM, a record remains,
a call returned long after its deadline, or a call timed out without naming a blocker. To detect two
holders, each holder exclusively creates a marker file with the name of the VM.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))  # for the package `support`

import distjob
from distjob import Job, JobTimeout
from distjob._util import clock
from support.plugins.processes import started

VMS = [f"vm-{number}" for number in range(10)]
SLACK = 2.0
"""The seconds that a call may take after its deadline to release the jobs it already holds."""


def cross(config: Path, *, processes: int, rounds: int, wait: float) -> dict[str, Any]:
    """Run the worker processes until they exit, and return a summary of their calls."""
    with ExitStack() as stack:
        marks = stack.enter_context(tempfile.TemporaryDirectory())
        command = [sys.executable, __file__, "--config", str(config), "--marks", marks]
        command += ["--rounds", str(rounds), "--wait", str(wait), "--seed"]
        workers = [
            stack.enter_context(started([*command, str(seed)], stdout=subprocess.PIPE, text=True))
            for seed in range(processes)
        ]
        calls = []
        for process in workers:
            output, _ = process.communicate(timeout=rounds * wait + 120)
            assert process.returncode == 0, output
            calls += json.loads(output)
    with distjob.connect(config) as jobs:
        remaining_vms = [status.vm for status in jobs.list()]
    return {
        "done": sum(call["done"] for call in calls),
        "timed out": sum(not call["done"] for call in calls),
        "nobody named": sum(not call["done"] and not call["blockers"] for call in calls),
        "too late": sum(call["seconds"] > wait + SLACK for call in calls),
        "longest": round(max(call["seconds"] for call in calls), 1),
        "left": remaining_vms,
    }


def work(config: Path, marks: Path, seed: int, rounds: int, wait: float) -> list[dict[str, Any]]:
    """Run the rounds of one worker process, and return the outcome of each `begin_many` call."""
    rng, calls = random.Random(seed), []
    with distjob.connect(config) as jobs:
        for _ in range(rounds):
            vms, start = rng.sample(VMS, 3), clock.monotonic()
            call = {"done": True, "vm": "", "blockers": []}
            try:
                leases = jobs.begin_many(dict.fromkeys(vms, Job.MODIFY), wait=wait)
            except JobTimeout as error:
                blocker_pids = [holder.ticket.owner.pid for holder in error.blockers]
                call = {"done": False, "vm": error.vm, "blockers": blocker_pids}
            call["seconds"] = clock.monotonic() - start
            calls.append(call)
            if call["done"]:
                with leases:
                    for vm in vms:
                        (marks / vm).touch(exist_ok=False)
                    for vm in vms:
                        (marks / vm).unlink()
    return calls


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--processes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--wait", type=float, default=60.0)
    parser.add_argument("--marks", type=Path, help="internal: a worker's folder for marker files")
    parser.add_argument("--seed", type=int, help="internal: a worker's random seed")
    args = parser.parse_args()
    if args.marks:
        calls = work(args.config, args.marks, args.seed, args.rounds, args.wait)
        sys.stdout.write(json.dumps(calls))
        return
    options = {"processes": args.processes, "rounds": args.rounds, "wait": args.wait}
    summary = cross(args.config, **options)
    sys.stdout.write(f"{json.dumps(summary)}\n")
    sys.exit(bool(summary["nobody named"] or summary["too late"] or summary["left"]))


if __name__ == "__main__":
    main()
