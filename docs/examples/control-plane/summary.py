"""Wait until the surviving controllers have finished, and report the state of the VM.

Exits with 1 if a change was lost or applied twice, or if a job is left in the store.
"""

from __future__ import annotations

import os
import sys
import time
from urllib.request import urlopen

import libvirt
from controller import INITIAL_KIB, KIB_PER_ROUND, MARKS, ROUNDS
from prometheus_client.parser import text_string_to_metric_families

import distjob
from distjob import Slot
from distjob.fencing import Guard

TIMEOUT = 120.0
"""Seconds to wait for all controllers."""


def metrics(controller: str) -> dict[str, float]:
    """Return the controller's metrics, summed by name, or an empty dict if it does not respond."""
    try:
        with urlopen(f"http://{controller}:9464/metrics", timeout=5) as reply:
            text = reply.read().decode()
    except OSError:
        return {}
    values: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            values[sample.name] = values.get(sample.name, 0.0) + sample.value
    return values


def wait_for_rounds(controller: str, deadline: float) -> dict[str, float]:
    """Return the controller's metrics once it has finished its rounds, or at ``deadline``."""
    while True:
        values = metrics(controller)
        if values.get("control_plane_rounds_total") == ROUNDS or time.monotonic() > deadline:
            return values
        time.sleep(0.2)


def main() -> int:
    vm = libvirt.open(os.environ["LIBVIRT_URI"]).lookupByName("test")
    killed, dies_in = os.environ["KILLED"], int(os.environ["DIES_IN_ROUND"])
    deadline = time.monotonic() + TIMEOUT
    rounds, alive = dies_in - 1, [name for name in sys.argv[1:] if name != killed]
    for name in alive:
        values = wait_for_rounds(name, deadline)
        done = int(values.get("control_plane_rounds_total", 0))
        rounds += done
        waited = values.get("distjob_wait_seconds_sum", 0.0)
        print(f"{name}: {done} rounds, waited {waited:.1f} s in total")
    responds = bool(metrics(killed))
    print(f"{killed}: killed in round {dies_in} while it held the job; responds: {responds}")
    with distjob.connect("distjob.yaml") as jobs, Guard(MARKS / "marks.db") as guard:
        left = [status.vm for status in jobs.list()]
        mark = guard.highest(vm.UUIDString(), Slot.SYNC)
    state, _, memory, *_ = vm.info()
    running = state == libvirt.VIR_DOMAIN_RUNNING
    growth = memory - INITIAL_KIB
    print(
        f"the VM grew by {growth} KiB in {rounds} rounds of {KIB_PER_ROUND} KiB; running: {running}"
    )
    print(f"left in the store: {left or 'nothing'}; the guard's highest token: {mark}")
    grown = growth == rounds * KIB_PER_ROUND and running
    passed = grown and mark > 0 and not (left or responds)
    print("all checks passed" if passed else "FAILED")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
