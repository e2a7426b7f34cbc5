"""What the users of a simulated world asked for and what they were told: calls, leases, hands.

The user's side only; what the store holds is the watch's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from distjob.protocol.begin import JobSpec
from distjob.protocol.state import HeldJob
from distjob.protocol.update import GRACE
from distjob.rules.ticket import Progress
from distjob.testing.sim.checkers.model import PlainTicket, slots_of
from distjob.testing.sim.network import TIMEOUT

if TYPE_CHECKING:
    from distjob.testing.sim.machine import Machine


class Violated(AssertionError):
    """An invariant did not hold."""

    def __init__(self, invariant: str, message: str) -> None:
        super().__init__(message)
        self.invariant = invariant


class Asking:
    """One call of a user, while it is open."""

    def __init__(self, machine: Machine, name: str, vm: str, started: float) -> None:
        self.machine = machine
        self.name = name
        self.vm = vm
        self.started = started
        self.open = True
        """It has not returned."""
        self.owned = False
        """At some moment since its start an async job had an owner who lived."""
        self.none = False
        """At some moment since its start no async job ran, or none of the type asked for."""
        self.left = False
        """At some moment since its start the async job was left."""
        self.meant = ""
        """The ticket of the async job that it means; empty: whichever runs."""


class Call(Asking):
    """One begin call, from its user's side; an adoption is one."""

    def __init__(
        self,
        machine: Machine,
        name: str,
        vm: str,
        wish: JobSpec,
        wait: float | None,
        started: float,
    ) -> None:
        super().__init__(machine, name, vm, started)
        self.wish = replace(wish, api=name)
        self.meant = wish.last_ticket
        self.wait = wait
        self.ending = False
        """The end of its job is under way."""
        self.ended = False
        """Its user has called end."""
        self.leaving = False
        """Its user has called detach."""
        self.acting = False
        """Something that its user does with the job is under way."""
        self.busy = False
        """At some moment since its start it could not start."""
        self.full = False
        """At some moment since its start ``max_queued`` kept it out."""
        self.lease: Lease | None = None

    @property
    def ticket(self) -> PlainTicket:
        return {"id": "", "job": self.wish.job, "agent": self.wish.agent}

    @property
    def longest(self) -> float:
        """Seconds after which it must have returned: two more rounds, each with its last tries."""
        return (GRACE if self.wait is None else self.wait) + 2 * (GRACE + 0.5) + 6 * TIMEOUT


class Plea(Asking):
    """One request that another's async job may stop. Its reason is its name."""

    def __init__(self, machine: Machine, name: str, vm: str, meant: str, started: float) -> None:
        super().__init__(machine, name, vm, started)
        self.meant = meant
        self.stands = True
        """A commit of it may still be made."""
        self.masked = False
        """At some moment since its start the mask kept it out."""
        self.jobs = set[str]()
        """The async jobs that ran since its start, by the ticket of their first owner; or none."""
        self.asked = set[str]()
        """The tickets that were asked to abort at some moment since its start, by whomever."""
        self.made: str | None = None
        """The job that it has asked itself."""

    @property
    def changed(self) -> bool:
        """Whether the one that ran at its start has ended since, or none did."""
        return "" in self.jobs or len(self.jobs) > 1

    @property
    def longest(self) -> float:
        """As that of a call: two changes, none of which waits for anybody."""
        return 2 * (2 * GRACE + 0.5 + 6 * TIMEOUT)


class Hand(Asking):
    """One discard, or one eviction by force: what is done to another's job without a ticket."""

    def __init__(
        self,
        machine: Machine,
        name: str,
        vm: str,
        tickets: frozenset[str] | None,
        meant: str,
        started: float,
    ) -> None:
        super().__init__(machine, name, vm, started)
        self.tickets = tickets
        """None: it discards the async job, if that has no owner."""
        self.meant = meant
        self.stands = True
        """A commit of it may still be made."""
        self.took = set[str]()
        """The tickets that commits of its controller have taken out, as it wants."""
        self.shared = set[str]()
        """Those of them that another hand of its controller wanted, too."""
        self.released = False
        """At some moment since its start an async job of an ended session was to be released."""

    def names(self, ticket: PlainTicket) -> bool:
        """Whether this hand may take out ``ticket``, be it as a step of a job that it names."""
        if self.tickets is None:
            return True
        return ticket["id"] in self.tickets or ticket.get("parent") in self.tickets


class Lease:
    """A job that its user was told is held."""

    def __init__(self, call: Call, held: HeldJob, since: float) -> None:
        self.call = call
        self.held = held
        self.since = since
        self.over = False
        """Its user does not act on it any more."""
        self.ended_well = False
        self.listens = False
        self.lost_in_use = False
        """Its user found it lost before calling end."""
        self.told = 0
        """How often its user was told of the loss."""
        self.abort_listens = False
        self.abort_told = 0
        """How often its user was told by a callback that it is to abort."""
        self.progress: Progress | None = None
        """What its user said last, if that was acknowledged."""
        self.slots = slots_of(call.ticket)

    def believed(self) -> bool:
        """Whether its user, knowing what its client does, acts on it."""
        machine, session = self.call.machine, self.held.session
        if self.over or not machine.up or machine.asleep or not session.alive or self.held.evicted:
            return False
        return machine.clock.monotonic() < self.held.deadline

    @property
    def timed_out(self) -> bool:
        """Whether it was held for as long as its begin allowed."""
        return self.call.machine.clock.monotonic() >= self.held.hold_until
