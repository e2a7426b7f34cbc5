"""A controller that adds 1 MiB to the VM in each round, with a read and a change under one job.

If DIES_IN_ROUND is set, it kills itself in that round, between the read and the change.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from pathlib import Path

import libvirt
from prometheus_client import Counter, start_http_server

import distjob
from distjob.fencing import Guard
from distjob.hooks.metrics import Metrics
from distjob.libvirt import Domains

ROUNDS = 20
INITIAL_KIB = 2097152
"""The initial memory of the test driver's VM."""
KIB_PER_ROUND = 1024
MARKS = Path("/marks")
CONTROLLERS = 3


def wait_for_other_controllers() -> None:
    """Block until all controllers have started, so that they compete for the VM."""
    (MARKS / f"{socket.gethostname()}.started").touch()
    while len(list(MARKS.glob("*.started"))) < CONTROLLERS:
        time.sleep(0.05)


def main() -> None:
    rounds = Counter("control_plane_rounds", "Completed rounds")
    dies_in = int(os.environ.get("DIES_IN_ROUND", "0"))
    start_http_server(9464)
    vm = libvirt.open(os.environ["LIBVIRT_URI"]).lookupByName("test")
    with (
        distjob.connect("distjob.yaml", hooks=[Metrics()]) as jobs,
        Guard(MARKS / "marks.db") as guard,
    ):
        dom = Domains(jobs, guard=guard).domain(vm)
        wait_for_other_controllers()
        for number in range(1, ROUNDS + 1):
            with dom.job("modify", api=f"grow, round {number}"):
                memory = dom.info()[2]
                if number == dies_in:
                    os.kill(os.getpid(), signal.SIGKILL)
                dom.setMemory(memory + KIB_PER_ROUND)
            rounds.inc()
        signal.pause()  # keep serving metrics


if __name__ == "__main__":
    main()
