"""A controller that adds 1 MiB to the VM in each round, with four calls under one job.

If DIES_IN_ROUND is set, it kills itself in that round, between suspending and changing the VM.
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
    resumed = Counter("control_plane_resumed", "Rounds that found the VM suspended")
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
            with dom.job("modify", api=f"grow, round {number}") as held:
                if held.state[0] == libvirt.VIR_DOMAIN_PAUSED:
                    resumed.inc()
                    dom.resume()
                dom.suspend()
                if number == dies_in:
                    os.kill(os.getpid(), signal.SIGKILL)
                dom.setMemory(dom.info()[2] + KIB_PER_ROUND)
                dom.resume()
            rounds.inc()
        signal.pause()  # keep serving metrics


if __name__ == "__main__":
    main()
