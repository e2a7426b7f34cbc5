"""Run calls under jobs that are held for the caller, but not by its client.

These *outer* jobs are those of an enclosing ``distjob run`` or ``distjob adopt``, or of an asyncio
block around a blocking call. A request for a job of the caller's own would wait for them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

from distjob.errors import BadRequest
from distjob.libvirt._calls.calls import RequiredJobs
from distjob.rules.fence import Fence
from distjob.rules.jobs import AsyncJob, Job, Mask, Slot
from distjob.rules.status import VMStatus, parse_job


class Claim(NamedTuple):
    """The statement that jobs are held for the caller. The store must confirm it."""

    jobs: Sequence[tuple[str, Fence]]
    """The ticket and the fence of each job, the newest last. The ticket may be unknown."""
    check: Callable[[], None] | None = None
    """Raises unless the jobs are still held. ``distjob run`` kills its command instead."""


def claim_in_environment(vm: str) -> Claim | None:
    """Return the job on ``vm`` that ``distjob run`` has put into the environment, if any."""
    suffixes, count = [""], os.environ.get("DISTJOB_COUNT", "")
    if count.isdecimal() and len(count) < 6:
        suffixes += [f"_{number}" for number in range(1, int(count) + 1)]
    for suffix in suffixes:
        fence = os.environ.get(f"DISTJOB_FENCE{suffix}")
        if fence and os.environ.get(f"DISTJOB_VM{suffix}") == vm:
            return Claim([(os.environ.get(f"DISTJOB_TICKET{suffix}", ""), Fence.parse(fence))])
    return None


class OuterJobs:
    """The outer jobs on one VM. In `Held`, this stands for their lease."""

    ended = False

    def __init__(self, claim: Claim, status: VMStatus) -> None:
        self._claim = claim
        self.ticket, self.fence = claim.jobs[-1]
        self.vm, self.token = status.vm, self.fence.token
        # A token identifies a job only within one store; its ticket does so everywhere.
        wanted = {(slot, fence.token): ticket for ticket, fence in claim.jobs for slot in fence.own}
        found = {
            item.slot: item
            for item in status.holders
            if item.alive and item.slot and wanted.get((item.slot, item.token)) in ("", item.ticket)
        }
        self.is_valid = len(found) == len(wanted)
        """Whether the store has shown all of the jobs as held."""
        self.job = " + ".join(dict.fromkeys(holder.job for holder in found.values()))
        self._mask: Mask = status.mask or ()
        self._sync = parse_job(found[Slot.SYNC].job).job if Slot.SYNC in found else None
        self._agent = parse_job(found[Slot.AGENT].job).agent if Slot.AGENT in found else None
        self._kind = found[Slot.ASYNC].kind if Slot.ASYNC in found else None

    @property
    def is_agent_only(self) -> bool:
        """Whether neither a sync nor an async job is held."""
        return self._sync is None and self._kind is None

    def check(self) -> None:
        """Raise if the jobs are known to be lost."""
        if self._claim.check is not None:
            self._claim.check()

    _check_in_any_thread = check

    def remaining(
        self, label: str, needs: RequiredJobs, covers: Callable[[Job, Job], bool]
    ) -> RequiredJobs:
        """Return the jobs that a call needs in addition. Raises BadRequest if these are too weak.

        ``covers`` tells whether a held sync job covers a call that needs another.
        """
        if self._agent is not None:
            needs = needs._replace(agent=None)  # the agent's two jobs exclude the same others
        if self.is_agent_only or (needs.job is None and needs.kind is None):
            return needs
        rest = RequiredJobs(agent=needs.agent)
        if self._sync is not None:
            # No async job can begin beside a sync job, so `modify` also covers long calls.
            if covers(self._sync, Job.MODIFY) or (needs.job and covers(self._sync, needs.job)):
                return rest
        elif needs.job is not None:
            # Only the owner can begin a nested job. A job that the mask allows takes the same slot.
            allowed = (job for job in (needs.job, Job.QUERY) if job in self._mask)
            return rest._replace(job=next(allowed, None))
        elif self._kind in (needs.kind, AsyncJob.MAINTENANCE):
            return rest
        raise BadRequest(
            f"VM {self.vm!r}: {label} needs a job of type {needs.kind or needs.job}, but runs under"
            f" {self.job}. Use a job that covers it, as 'distjob run --job modify' does"
        )
