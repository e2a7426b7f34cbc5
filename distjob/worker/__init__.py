"""Accept async jobs, carry them out in workers, and look up how they ended.

Example::

    ticket = worker.accept(jobs, "vm-42", "backup", labels={"pool": "cold"})  # in an API
    worker.run(jobs, {"backup": back_up})                                     # in each worker
    worker.outcome(jobs, "vm-42", ticket).state                               # "done"

`distjob.worker.aio` has the same functions for asyncio.

An accepted job is an async job without an owner, so its VM is reserved from then on. Workers scan
the busy VMs, and adopt such jobs. The job itself has its arguments and counts its attempts, and the
history has its outcome. Only one worker holds a job at a time, but a handler can be started again
after any of its lines. A *step* is a part of a handler whose result is stored, and is not repeated.

    rules.py      tickets, outcomes, and the decisions of a worker, as pure functions
    protocol.py   accept a job, change its state, write and read its outcome (sans-IO)
    parts.py      what a job stores about the jobs that it has delegated
    delegation.py accept those jobs, and wait for them (sans-IO)
    retry.py      give new attempts to a job that was given up (sans-IO)
    scan.py       read the jobs that wait, and the permits that are taken (sans-IO)
    pool.py       the bounds on the handlers that work, and on those that wait for permits
    results.py    what a job stores about its steps
    failures.py   store an exception, and restore it
    steps.py      the rules of steps; run them, and store their results
    replay.py     decide what a replay sees, which step may start, and whether the job can end
    work.py       end the libvirt calls and delegated jobs that a step or a handler leaves
    stop.py       decide when a stop interrupts a handler
    attempt.py    what a worker does with one job that it has adopted
    loop.py       chooses and adopts jobs
    delays.py     finds out whether a handler has blocked its event loop
    blocking.py   the functions for threads
    aio.py        the functions for asyncio
"""

from distjob.errors import JobFailed
from distjob.worker.blocking import accept, delegate, outcome, run, step
from distjob.worker.rules import JobOutcome

__all__ = ["JobFailed", "JobOutcome", "accept", "delegate", "outcome", "run", "step"]
