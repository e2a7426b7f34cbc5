"""What a client holds: who must be told when a job of it is lost, taken away or asked to abort.

Plain state of the controller's, changed in the same atomic steps. It keeps what is to be called and
told until the drivers do it; it knows nothing of stores, nor of how jobs are begun and ended.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial

from distjob.hooks import Ended, Event, Evicted, Fate, How, Lost
from distjob.protocol.effects import Clock, Signal
from distjob.protocol.parts import SWEEPER, HeldJob
from distjob.rules.messages import job_name
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Ticket


class Holdings:
    """The jobs that the present session holds."""

    def __init__(self, clock: Clock, stir: Signal, due: Signal, *, hooked: bool) -> None:
        self._clock = clock
        self._stir = stir
        self.due = due
        """Set when callbacks are to be called."""
        self.by_vm: dict[str, tuple[HeldJob, ...]] = {}
        """A VM has a job for each slot, mostly one: a dict for each would weigh four times more."""
        self.suspects: set[str] = set()
        """VMs to be read: something held there may have been taken away, or is to abort."""
        self.unsaid: set[HeldJob] = set()
        """Async jobs with progress that is to be written."""
        self.next_limit = math.inf
        """Before that no job is lost by its own limit, on the local clock: see limits.py."""
        self.dropped: deque[HeldJob] = deque()
        """Jobs whose lease is garbage: to be ended. Put here without a lock, in any thread."""
        self.calls: list[Callable[[], None]] = []
        """The users' callbacks that are due."""
        self.hooked = hooked
        self.told: list[Event] = []
        """What hooks have not been told yet."""

    def jobs(self) -> list[HeldJob]:
        """The jobs of all VMs."""
        return [held for here in self.by_vm.values() for held in here]

    def find(self, vm: str, ticket_id: str) -> HeldJob | None:
        """The job of this ticket, if it is held."""
        for held in self.by_vm.get(vm, ()):
            if held.ticket.id == ticket_id:
                return held
        return None

    def keep(self, held: HeldJob) -> None:
        """Watch this granted job for its loss and for requests to abort."""
        self.by_vm[held.vm] = (*self.by_vm.get(held.vm, ()), held)
        self._stir.set()  # the client must receive an eviction or an abort from now on

    def part(self, held: HeldJob) -> None:
        """Watch this job no more: its holder ends it."""
        if self._remove(held):
            held.callbacks = ()
            held.stir()

    def forsake(self, vm: str, ticket_id: str) -> HeldJob | None:
        """Take it for ended: nobody has its lease. The job, if it was held."""
        held = self.find(vm, ticket_id)
        if held is None or held.ended:
            return None
        held.ended = True
        self.part(held)
        return held

    def tell_ended(self, held: HeldJob) -> None:
        """Its holder, or nobody, has ended it."""
        if not self.hooked:
            return
        job, seconds = job_name(held.ticket), self._clock.monotonic() - held.begun
        told = Ended(vm=held.vm, job=job, ticket=held.ticket.id, token=held.token, held=seconds)
        self.tell(told)

    def being_ended(self) -> list[HeldJob]:
        """Those whose end has begun, and was not answered yet."""
        return [held for held in self.jobs() if held.ended]

    def take_away(self, held: HeldJob) -> None:
        """Report the loss of a job that the record no longer names."""
        if not self._remove(held):
            return
        session = held.session
        if self._clock.monotonic() >= session.deadline:
            # After a freeze, the new record can arrive before the keep-alive notices the expiry.
            self.fall(held, session.why or session.late, session.how)
        else:
            held.taken = True
            self.fall(held, "it was taken away by force", "force")

    def lose_all(self, why: str, how: How) -> None:
        """Tell of all jobs that the session has ended. Whoever is ending one says how that went."""
        lost = self.jobs()
        self.by_vm.clear()
        self.suspects.clear()
        self.unsaid.clear()
        for held in lost:
            if held.ended:
                held.stir()
            else:
                self.fall(held, why, how)

    def judge(self, vm: str, record: JobRecord, version: int) -> None:
        """What the record of ``version`` means for what is held here."""
        for held in self.by_vm.get(vm, ()):
            if held.token >= version or held.ended:
                continue  # the record is older than this job
            if record.holder_of(held.ticket.id) is None:
                self.take_away(held)
            elif held.abort is None and (owned := record.owned(held.ticket.id)) and owned.abort:
                held.abort = owned.abort
                self.calls += (partial(call, owned.abort) for call in held.on_abort)
                held.stir()
                self.due.set()

    def suspect(self, vm: str, *, seen: bool = True) -> None:
        """Let the hands read what became of what is held there.

        Not ``seen``: nobody knows to have anything there, and this session was told of it.
        """
        if vm in self.by_vm or not seen:
            self.suspects.add(vm)
            self._stir.set()

    def suspect_all(self) -> None:
        """What was to be told may be lost: that a job was taken by force, or is to abort."""
        for vm in self.by_vm:
            self.suspect(vm)

    def tell(self, event: Event) -> None:
        """For the hooks, or the log, after this step. The sweeper's job is no user's."""
        if (self.hooked or event.grave) and getattr(event, "vm", "") != SWEEPER:
            self.told.append(event)

    def tell_evicted(self, vm: str, ticket: Ticket, since: float, token: int, how: Fate) -> None:
        """Another's job was taken out, or orphaned; ``token`` is 0 if it waited."""
        seconds = max(0.0, self._clock.wall() - since)
        self.tell(
            Evicted(
                vm=vm,
                job=job_name(ticket),
                token=token,
                ticket=ticket.id,
                owner=ticket.owner,
                seconds=seconds,
                how=how,
            )
        )

    def _remove(self, held: HeldJob) -> bool:
        here = self.by_vm.get(held.vm, ())
        if held not in here:
            return False
        if len(here) > 1:
            self.by_vm[held.vm] = tuple(other for other in here if other is not held)
        else:
            del self.by_vm[held.vm]
            self.suspects.discard(held.vm)
        self.unsaid.discard(held)
        return True

    def fall(self, held: HeldJob, why: str, how: How) -> None:
        """Tell of the loss of this job, once."""
        if held.how is not None:
            return
        held.how = how
        self.calls += held.callbacks
        held.callbacks = ()
        held.stir()
        self.due.set()
        job, seconds = job_name(held.ticket), self._clock.monotonic() - held.begun
        about = {"vm": held.vm, "job": job, "ticket": held.ticket.id}
        self.tell(Lost(**about, token=held.token, held=seconds, how=how, why=why))
