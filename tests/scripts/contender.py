"""A controller that competes for jobs and fails if another controller holds a conflicting one.

It uses only the public API, so it also runs with the last release. While it holds a job, it also
holds a `flock` on one file for each slot that the job must keep others out of. If such
a file is already locked, two jobs overlap. Each grant is appended to the file of its own slot.

Arguments: the settings as JSON, and the folder for the files. It stops when standard input closes.
"""

from __future__ import annotations

import fcntl
import json
import os
import random
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import distjob
from distjob import AgentJob, AsyncJob, Job, JobTimeout

VMS = ("vm-0", "vm-1")
THREADS = 2
OVERLAP = 3
"""The exit code if two jobs overlap."""


class Contender:
    """Begins and ends random jobs. Several threads share one instance."""

    def __init__(self, settings: dict, folder: Path) -> None:
        self.client = distjob.connect(settings)
        self.name = settings["controller"]
        self.folder = folder
        self.stopping = threading.Event()

    @contextmanager
    def occupy(self, lease: distjob.Lease, *slots: str) -> Iterator[None]:
        """Lock the files of ``slots``, and log the grant in the first."""
        with ExitStack() as stack:
            paths = [self.folder / f"{lease.vm}.{slot}.grants" for slot in slots]
            files = [stack.enter_context(path.open("a")) for path in paths]
            for file in files:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            print(lease.token, self.name, file=files[0], flush=True)
            time.sleep(0.005)
            yield

    def hold_random_job(self) -> None:
        vm = random.choice(VMS)
        wait = random.choice((0.01, 60, 60))  # a short wait makes a waiter leave the queue
        match random.choice(("query", "modify", "agent", "async", "many")):
            case "query":
                with self.client.begin(vm, Job.QUERY, wait=wait) as job, self.occupy(job, "sync"):
                    job.check()
            case "modify":  # not in an async job's default mask, so it excludes that job too
                job = self.client.begin(vm, Job.MODIFY, wait=wait)
                with job, self.occupy(job, "sync", "async"):
                    job.check()
            case "agent":
                job = self.client.begin_agent(vm, AgentJob.MODIFY, wait=wait)
                with job, self.occupy(job, "agent"):
                    job.check()
            case "async":
                # No contender adopts an orphan.
                job = self.client.begin_async(
                    vm, AsyncJob.BACKUP, on_owner_loss="release", wait=wait
                )
                with job, self.occupy(job, "async"):
                    job.set_phase("copy")
                    with job.nested(wait=wait) as step, self.occupy(step, "sync"):
                        step.check()
            case "many":
                jobs = self.client.begin_many(dict.fromkeys(VMS, Job.MODIFY), wait=wait)
                with jobs, self.occupy(jobs[vm], "sync", "async"):
                    jobs.check()

    def compete(self) -> None:
        try:
            while not self.stopping.is_set():
                with suppress(JobTimeout):
                    self.hold_random_job()
        except Exception as error:  # noqa: BLE001  any error in a thread must fail the process
            traceback.print_exc()
            os._exit(OVERLAP if isinstance(error, BlockingIOError) else 1)


def main() -> None:
    contender = Contender(json.loads(sys.argv[1]), Path(sys.argv[2]))
    print(distjob.__file__, flush=True)
    threads = [threading.Thread(target=contender.compete) for _ in range(THREADS)]
    with contender.client:
        for thread in threads:
            thread.start()
        sys.stdin.read()
        contender.stopping.set()
        for thread in threads:
            thread.join()


if __name__ == "__main__":
    main()
