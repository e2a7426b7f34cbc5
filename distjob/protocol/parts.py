"""What a client's side of the protocol is made of: its session, what it holds, who of it waits.

Plain state; who changes it, and when, is the controller's and the operations'.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

import msgspec

from distjob.hooks import How
from distjob.protocol.effects import Signal
from distjob.rules.fence import Fence
from distjob.rules.jobs import AgentJob, AsyncJob, Job, Mask, OnOwnerLoss
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AbortRequest, AsyncHolder, Holder, Owner, Progress, Ticket
from distjob.store import ABSENT, Renewal


class View(msgspec.Struct, frozen=True, gc=False):
    """A VM's record as it was at a version."""

    version: int
    record: JobRecord
    value: bytes | None = None
    """The stored bytes, with the tail. None after this client's commit, which leaves no tail."""


IDLE = View(ABSENT, JobRecord())
SWEEPER = "whoever holds this job sweeps".ljust(256, ".")
"""A VM that no caller can name, as that is a byte too long: its job is the sweeper's."""


class Wish(msgspec.Struct, frozen=True):
    """What a begin call asks for, before it has a ticket."""

    api: str
    job: Job | None = None
    agent: AgentJob | None = None
    kind: AsyncJob | None = None
    parent: str = ""
    mask: Mask | None = None
    on_owner_loss: OnOwnerLoss = OnOwnerLoss.RELEASE
    adopts: bool = False
    """It asks for an async job whose owner is gone."""
    last: str = ""
    """The last owner's ticket, by which that job is meant; empty: whichever runs."""
    hold: float = math.inf
    """Seconds after which it is lost, though its session lives."""
    until: float = math.inf
    """When that is at the latest, on the local clock: a step goes with its async job."""
    take: Callable[[HeldJob], None] = lambda _: None
    """Hands the job to its lease, in the step in which it is held."""

    def taken_by(self, take: Callable[[HeldJob], None]) -> Wish:
        """The same wish, for the lease that has this `take`."""
        return msgspec.structs.replace(self, take=take)

    def ticket(self, session: Session, owner: Owner, wall: float) -> Ticket:
        """The request for it, a new one each time; ``wall``: the wall clock, for people."""
        return Ticket(
            id=session.next_ticket_id(),
            session=session.id,
            owner=owner,
            api=self.api,
            asked=round(wall, 3),
            job=self.job,
            agent=self.agent,
            kind=self.kind,
            parent=self.parent,
            mask=self.mask,
            on_owner_loss=self.on_owner_loss,
        )


MARGIN = 0.1
"""In TTLs: so long before the store may pass on a job its holder has lost it, by its own clock."""


class Session:
    """A session as its own controller sees it.

    The deadline is counted from before the last successful keep-alive was sent, and lies a `MARGIN`
    before the moment at which the store could end the session.
    """

    __slots__ = (
        *("_count", "alive", "deadline", "doubted", "doubts", "failures", "given_back", "how"),
        *("epoch", "id", "interval", "next_beat", "recoveries", "said", "trouble", "ttl", "why"),
    )

    def __init__(self, session_id: str, ttl: float, sent: float) -> None:
        self.id = session_id
        self.ttl = ttl
        self.interval = ttl / 3
        """Seconds between two renewals."""
        self.alive = True
        self.why = ""
        self.how: How = "session"
        """Why it has ended, and as `distjob.hooks.Lost` says it."""
        self.failures = 0
        """How many renewals have failed, one after the other."""
        self.trouble = ""
        """Why the last renewal has failed, to be said behind the reason of a loss."""
        self.doubts: dict[str, int] = {}
        """VMs of which a commit is in doubt, sent but not known to be made or void; with its
        number.
        """
        self.doubted = 0
        """How many commits have been in doubt since the session began."""
        self.given_back: deque[str] = deque(maxlen=1000)
        """Tickets that were detached last: if the store loses that, they are detached again."""
        self.said = -inf
        """When the store has said last that it may have ended."""
        self.epoch: Renewal = True
        """The store's reply to the renewal after which the held jobs were last verified."""
        self.recoveries = 0
        """How often a renewal has reported that the store may have lost writes."""
        self._count = 0
        self.renewed(sent)

    def renewed(self, sent: float) -> None:
        self.deadline = sent + (1 - MARGIN) * self.ttl
        self.next_beat = sent if sent < self.said else sent + self.interval

    def suspect(self, now: float) -> None:
        """The store has said that it has ended, or may have: a renewal will tell."""
        self.said, self.next_beat = now, min(now, self.next_beat)

    @property
    def over(self) -> float:
        """When the store may pass on what it holds: whoever works on that has had a `MARGIN`."""
        return self.deadline + MARGIN * self.ttl

    @property
    def late(self) -> str:
        """Why it is lost at its deadline."""
        return f"it could not be renewed in time{self.trouble}"

    def quiet(self, now: float) -> bool:
        """Whether the last renewal is some time ago, though not as long as usual."""
        return now > self.deadline - 0.8 * self.ttl

    def holds(self, now: float) -> bool:
        """Whether it surely lives at this moment."""
        return self.alive and now < self.deadline

    def doubt(self, vm: str) -> None:
        """A commit of ``vm`` was sent, and nobody knows what became of it."""
        self.doubted += 1
        self.doubts[vm] = self.doubted

    def settled(self, doubted: int) -> None:
        """So many of those in doubt, the first ones, are not any more."""
        self.doubts = {vm: number for vm, number in self.doubts.items() if number > doubted}

    def next_ticket_id(self) -> str:
        self._count += 1
        return f"{self.id}.{self._count}"


class HeldJob:
    """A job that was granted: what a lease is made of."""

    __slots__ = (
        *("abort", "begun", "callbacks", "ended", "fence", "gives_back", "how", "on_abort"),
        *("phase", "progress", "progress_due", "session", "taken", "ticket", "token", "unsaid"),
        *("until", "vm", "watchers"),
    )

    def __init__(  # noqa: PLR0917  made in one place
        self,
        vm: str,
        holder: Holder,
        fence: Fence,
        session: Session,
        begun: float,
        adopted: bool = False,
    ) -> None:
        self.vm = vm
        self.ticket = holder.ticket
        self.token = holder.token
        self.fence = fence
        self.session = session
        self.begun = begun
        """On the local clock."""
        self.ended = False
        """Its end has begun; or its detaching, if ``gives_back``."""
        self.gives_back = adopted
        """If its end is left to the background, it is detached instead; so is what was adopted."""
        self.until = math.inf
        """When it is lost though its session lives, on the local clock."""
        self.how: How | None = None
        """How it was lost, once that was told."""
        self.taken = False
        """Somebody took it away by force; the session lives."""
        self.callbacks: tuple[Callable[[], None], ...] = ()
        """Called if the job is lost."""
        self.watchers: tuple[Signal, ...] = ()
        """Set when the job is lost, ends, or is asked to abort."""
        self.on_abort: tuple[Callable[[AbortRequest], None], ...] = ()
        self.phase = ""
        self.progress: Progress | None = None
        self.abort: AbortRequest | None = None
        self.unsaid: Progress | None = None
        """Progress that was made since it was written last."""
        self.progress_due = 0.0
        """When progress may be written again, on the local clock."""
        if isinstance(holder, AsyncHolder):
            self.phase, self.progress, self.abort = holder.phase, holder.progress, holder.abort

    @property
    def long(self) -> bool:
        """Whether it is an async job."""
        return self.ticket.job is Job.ASYNC

    @property
    def outlives(self) -> bool:
        """Whether it becomes an orphan when its session ends."""
        return self.ticket.stays

    @property
    def deadline(self) -> float:
        """Until when it is surely held if it is not renewed again."""
        return min(self.session.deadline, self.until)

    def holds(self, now: float) -> bool:
        """Whether it is surely held at this moment."""
        return not self.ended and not self.taken and now < self.until and self.session.holds(now)

    def stir(self) -> None:
        for signal in self.watchers:
            signal.set()


class Leftover(NamedTuple):
    """A ticket that nobody has any more.

    What it has or waits for ends with its session, but for an async job that outlives its owner:
    that one is seen to by the next session.
    """

    due: float
    """When to try, on the local clock; 0: now."""
    gives_back: bool
    """It has adopted an async job, which is left as it was found."""
    outlives: bool
    """It may have left an orphan."""


class Shared:
    """Steps that one operation of the client does for others, too; see sharing.py."""

    __slots__ = ("doer", "done", "error", "number", "over", "result")

    def __init__(self, number: int, doer: Callable[[], object], over: Signal) -> None:
        self.number = number
        """Counts such steps, so that a caller knows whether these began after its call."""
        self.doer = doer
        """None if nobody does them any more."""
        self.over = over
        self.done = False
        """They have come to their end, and not been broken off."""
        self.result: Any = None
        self.error: Exception | None = None


class Sharing(dict[object, Shared]):
    """The steps under way that one operation does for others, too, by their key."""

    begun = 0
    """How many were begun so far."""


class Waiter:
    """One begin call that waits, on this side."""

    __slots__ = ("doubts", "leaves", "missed", "read_at", "signal", "ticket_id", "woken")

    def __init__(self, ticket_id: str, signal: Signal) -> None:
        self.ticket_id = ticket_id
        self.signal = signal
        self.woken = False
        self.missed = False
        """It must read the record: what it was to be told may be lost."""
        self.doubts = False
        """It must ask whether those it watches live: one of them is said to have ended."""
        self.read_at = inf
        """When the record is to be read though nothing was heard, on the local clock."""
        self.leaves = False
        """It gives up, unless it is let in at the last moment."""

    def wake(self) -> None:
        self.woken = True
        self.signal.set()

    def rest(self) -> None:
        self.woken = False
        self.signal.clear()

    def look_again(self) -> None:
        self.missed = True
        self.wake()

    def doubt(self) -> None:
        self.doubts = True
        self.wake()
