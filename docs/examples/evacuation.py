"""Three controllers evacuate 20 VMs from one host, and one of them is killed on the way.

    python evacuation.py SETTINGS.yaml

The settings need "history: true". Files in a temporary folder stand in for libvirt, whose
migrations go on when their controller dies. The concurrency is counted there, not in distjob.
"""

import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

import distjob
from distjob.config import load

VMS = [f"vm-{number:02}" for number in range(1, 21)]
LIMITS = {"host-a/out": 2, "host-b/in": 2, "cluster/migrations": 5}
OUT = "migration out"
VICTIM = "ctl-3"


class Hypervisor:
    """Keeps one file for each migration: NAME.running, and then NAME.moved."""

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder)

    def vms(self, state: str) -> list[str]:
        return sorted(file.stem for file in self.folder.glob(f"*.{state}"))

    def start(self, vm: str) -> None:
        (self.folder / f"{vm}.running").touch()
        (self.folder / f"{len(self.vms('running'))}.seen").touch()

    def finish(self, vm: str) -> None:
        time.sleep(0.2)
        (self.folder / f"{vm}.running").rename(self.folder / f"{vm}.moved")


def controller(jobs: distjob.Client, name: str, host: Hypervisor) -> None:
    """Migrate the VMs named on standard input, and finish the migrations of dead controllers."""
    started, done = itertools.count(1), threading.Event()

    def migrate(vm: str) -> None:
        # While this call waits, `distjob status VM` shows its position; `distjob abort VM` ends it.
        with jobs.begin_async(vm, OUT, on_owner_loss="orphan", limits=LIMITS, wait=300):
            if vm in host.vms("moved"):
                return
            host.start(vm)
            if name == VICTIM and next(started) == 2:
                print(vm, flush=True)
                os.kill(os.getpid(), signal.SIGKILL)
            host.finish(vm)

    def adopt_orphans() -> None:
        while not done.is_set() or jobs.list():
            for orphan in jobs.orphans():
                with (
                    suppress(distjob.NotOwner, distjob.WrongJob),  # the other controller was faster
                    jobs.adopt(orphan.vm, OUT, api="recover"),
                ):
                    if orphan.vm in host.vms("running"):
                        host.finish(orphan.vm)
            time.sleep(0.2)

    with ThreadPoolExecutor(len(VMS) + 1) as pool:
        recovery = pool.submit(adopt_orphans)
        try:
            list(pool.map(migrate, (line.strip() for line in sys.stdin)))
        finally:
            done.set()
        recovery.result()


def evacuate(settings: str, host: Hypervisor) -> str:
    """Run the controllers. Return the VM during whose migration one of them was killed."""

    def start(name: str, vms: list[str]) -> subprocess.Popen[str]:
        command = [sys.executable, __file__, settings, name, str(host.folder)]
        process = subprocess.Popen(  # noqa: S603
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        print(*vms, sep="\n", file=process.stdin, flush=True)
        return process

    with start("ctl-1", VMS[::3]) as first, start("ctl-2", VMS[1::3]) as second:
        with start(VICTIM, VMS[2::3]) as victim:
            affected = victim.communicate()[0].strip()
        begun = {*host.vms("running"), *host.vms("moved")}
        first.communicate("".join(f"{vm}\n" for vm in VMS[2::3] if vm not in begun))
    if first.returncode or second.returncode:
        sys.exit("a controller has failed")
    return affected


def main(settings: str) -> None:
    with TemporaryDirectory() as folder:
        host = Hypervisor(folder)
        affected = evacuate(settings, host)
        print(f"moved {len(host.vms('moved'))} of {len(VMS)} VMs")
        print("highest concurrency:", max(map(int, host.vms("seen"))))
    with distjob.connect(settings) as jobs:
        print(f"{VICTIM} was killed while it migrated {affected}:")
        for entry in jobs.history(affected).entries:
            print(f"  {entry.job} by {entry.controller}, token {entry.token}: {entry.summary}")


if __name__ == "__main__":
    if len(sys.argv) == 2:
        main(sys.argv[1])
    elif len(sys.argv) == 4:
        own = msgspec.structs.replace(load(sys.argv[1]), controller=sys.argv[2])
        with distjob.connect(own) as client:
            controller(client, sys.argv[2], Hypervisor(sys.argv[3]))
    else:
        sys.exit(__doc__)
