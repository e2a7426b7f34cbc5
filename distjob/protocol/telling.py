"""What the hooks are told of a begin, from its first moment in line to its end."""

from __future__ import annotations

from distjob.errors import JobTimeout
from distjob.hooks import Begun, Blocker, GaveUp, TimedOut, Waiting
from distjob.protocol.parts import HeldJob
from distjob.protocol.refusing import timed_out
from distjob.protocol.state import ClientState
from distjob.rules.messages import job_name
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Ticket


class Telling:
    """Tells the hooks of one begin: that it waits, if it does, and how it came out."""

    __slots__ = ("me", "started", "ticket", "told_waiting", "vm")

    def __init__(self, me: ClientState, vm: str, ticket: Ticket, started: float) -> None:
        self.me = me
        self.vm = vm
        self.ticket = ticket
        self.started = started
        self.told_waiting = False
        """How it came out was not told yet."""

    @property
    def about(self) -> dict[str, str]:
        """What every event of this begin says."""
        return {"vm": self.vm, "job": job_name(self.ticket), "ticket": self.ticket.id}

    @property
    def waited(self) -> float:
        return self.me.clock.monotonic() - self.started

    def blockers(self, record: JobRecord) -> tuple[Blocker, ...]:
        """Who is in the way; if there are no hooks it is not made."""
        if not self.me.holdings.hooked:
            return ()
        return tuple(
            Blocker(
                slot=slot,
                job=job_name(holder.ticket),
                owner=holder.ticket.owner,
                api=holder.ticket.api,
                token=holder.token,
            )
            for slot, holder in record.blockers(self.ticket)
        )

    def tell_waiting(self, record: JobRecord) -> None:
        self.told_waiting = True
        depth, blockers = record.count() - 1, self.blockers(record)
        self.me.holdings.tell(Waiting(**self.about, depth=depth, blockers=blockers))

    def tell_begun(self, held: HeldJob, *, queued: bool) -> None:
        self.told_waiting = False
        if self.me.holdings.hooked:
            begun = Begun(**self.about, token=held.token, waited=self.waited, queued=queued)
            self.me.holdings.tell(begun)

    def tell_timed_out(self, record: JobRecord) -> JobTimeout:
        """Tell it, and return what is to be raised of it."""
        self.told_waiting = False
        waited, blockers = self.waited, self.blockers(record)
        self.me.holdings.tell(TimedOut(**self.about, waited=waited, blockers=blockers))
        return timed_out(self.me, self.vm, self.ticket, record, waited)

    def tell_given_up(self) -> None:
        if self.told_waiting:
            self.me.holdings.tell(GaveUp(**self.about, waited=self.waited))
