"""Jobs that were begun with ``hold``: they are lost after so many seconds, even if renewed.

That is for code that may hang. The holder is told first, by its own clock; a tenth of the TTL later
the client ends the job in the store. A holder has as much time when its session ends.
"""

from __future__ import annotations

import math

from distjob.protocol.parts import MARGIN, HeldJob
from distjob.protocol.state import ClientState

_WHY = "it was held for as long as its begin allowed"


def limit(me: ClientState, held: HeldJob, until: float) -> None:
    """Have the job lost at ``until``, on the local clock, if it is still held then."""
    held.until = min(until, held.until)
    if held.until < me.holdings.next_limit:
        me.holdings.next_limit = held.until
        me.holdings.due.set()  # whoever waits for the next limit must wait for this one


def expire(me: ClientState) -> float:
    """Give up what was held for its time; returns the seconds until there is something to do.

    A job that is to outlive its owner is left, as if that had died: it may be half done.
    """
    now, holdings = me.clock.monotonic(), me.holdings
    if now >= holdings.next_limit:  # a job that was ended in time costs one look at all, at most
        margin = MARGIN * me.ttl
        held = [one for one in holdings.jobs() if not one.ended]
        for job in held:
            if now >= job.until:
                holdings.fall(job, _WHY, "hold")
            if now >= job.until + margin:
                _end(me, job)
        coming = (job.until if now < job.until else job.until + margin for job in held)
        holdings.next_limit = min((at for at in coming if at > now), default=math.inf)
    return holdings.next_limit - now


def _end(me: ClientState, held: HeldJob) -> None:
    me.holdings.part(held)
    me.leave(held.vm, held.ticket.id, gives_back=held.outlives)
