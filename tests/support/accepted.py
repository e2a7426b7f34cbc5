"""Store an accepted job in a given state, without a worker."""

from __future__ import annotations

from msgspec.structs import replace

from distjob import worker
from distjob.worker import protocol

ERROR = "OSError: <b>磁盘</b> [red]voll[/]\n\tקובץ \x1b[2J ".ljust(1000, "ü")


def store_job(
    jobs, vm, kind="migration out", *, labels=None, phase="", progress=(), limits=None, **accepted
):
    """Return the ticket of a new job without an owner. ``accepted`` are fields of `Acceptance`."""
    ticket = worker.accept(jobs, vm, kind, labels=labels)
    lease = jobs.adopt(vm, kind)
    lease.set_phase(phase)
    if progress:
        lease.set_progress(*progress)
    if limits:
        lease.add_limits(limits)
    new = replace(lease.accepted, **accepted)
    lease._runner.run(protocol.update(lease._runner.state, lease._held, new))
    lease.detach()
    return ticket
