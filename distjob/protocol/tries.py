"""What follows when the store does not do as asked: the next try, a pause, an error.

A commit is in doubt if its reply was lost, or if whoever sent it was cancelled. It may be applied
much later, when the VM is idle again and the expected version matches by chance. So nothing is
decided about a VM in doubt before the session was settled: then its commit was made, and the
record says so, or it never will be. A session's end settles it, too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.effects import Append, Commit, Op, Settle, Wait, ask
from distjob.protocol.lately import MOMENT
from distjob.protocol.parts import Session, View
from distjob.protocol.state import ClientState
from distjob.rules.async_job import same_job
from distjob.rules.codec import encode, sessions_to_notify
from distjob.rules.pause import due, grants, needs_replicas
from distjob.rules.record import JobRecord
from distjob.rules.tail import line_of
from distjob.rules.ticket import AsyncHolder, Ticket
from distjob.rules.wakeups import woken
from distjob.store import Marked, Reply, Stale, Versioned

R = TypeVar("R")

LONG = 4
"""So many wait in a long line."""
MAX_DROPPED_WAKEUPS = 32
"""How many of the sessions that a commit drops for lack of room it wakes.

Wake-ups count towards the size of a commit. The other sessions poll within half a TTL.
"""
ELECTION = 2.0
"""Seconds for which a question is asked anew: about what servers need to elect a leader."""


def patiently(me: ClientState, question: Callable[[], Op[R]]) -> Op[R]:
    """What is answered to ``question``, which nobody minds being asked twice.

    It is asked anew while the store can't answer, for `ELECTION`. Raises BackendUnavailable.
    """
    until, failures = me.clock.monotonic() + ELECTION, 0
    while True:
        try:
            return (yield from question())
        except BackendUnavailable:
            failures += 1
            if me.clock.monotonic() + _pause(failures) >= until:
                raise
        yield from ask(Wait(_pause(failures)))


def _pause(failures: int) -> float:
    return min(0.02 * 2 ** min(failures, 5), 0.5)


def settle(session: Session) -> Op[None]:
    """Bring all commits that are in doubt to an end. Raises BackendUnavailable."""
    doubted = session.doubted
    yield from ask(Settle(session.id))
    session.settled(doubted)


class Tries(Generic[R]):
    """How often a change has failed, and what follows: the next try, a pause, or an error."""

    __slots__ = (
        *("appended", "doubted", "failures", "me", "refused", "session", "unheard", "until", "vm"),
        *("_dropped", "_excess", "_expected", "_found", "_queued", "_size", "unreplicated"),
    )
    _found: R

    def __init__(self, me: ClientState, session: Session, vm: str, until: float) -> None:
        self.me = me
        self.session = session
        self.vm = vm
        self.until = until
        self.failures = 0
        self.doubted = False
        """The last commit was not answered, and the record was not read since it was settled."""
        self.unheard: tuple[R, ...] = ()
        """As `Changed.unheard`."""
        self.unreplicated: AsyncHolder | None = None
        """The async job of the last commit that needs the replicas; see `rewrites`."""
        self.refused = 0
        """How often another was first."""
        self.appended = False
        """This change has sent an append, and no commit has found a later write."""
        self._excess = 0
        """How many waiters the next commit drops so that the record fits."""
        self._dropped: Sequence[Ticket] = ()
        self._size = self._queued = 0
        """The bytes and the waiters in the last commit. The size is 0 once it is answered."""

    def overtaken(self, record: JobRecord, sent: float) -> None:
        """Another was first, who has made this of the record. ``sent``: our try, by the wall clock.

        Once is usual, as the first try is for an idle VM. It counts twice if the next would fare no
        better: another came at the same moment, so more are under way; or the line is long and
        moves, so those who have just had the job know the record, and would always be first. Where
        clocks differ this is judged wrongly, which costs a round trip.
        """
        near = 2 * (self.me.clock.wall() - sent)
        lately = max(near, MOMENT) if len(record.queue) >= LONG else near
        if not record.queue:  # who comes just after a grant may well be the only one
            lately = near / 8
        came = any(abs(ticket.asked - sent) < near for ticket in record.queue[-1:])
        moved = any(abs(holder.since - sent) < lately for holder in record.owners())
        self.refused += 2 if came or moved else 1

    def crowded(self, old: JobRecord, new: JobRecord) -> bool:
        """Whether so many change the record that comparing takes long.

        Else a commit is better: it tells the holder of whoever comes, whose end is not refused
        then, and it packs the line. Where few may wait, comparing keeps to that.

        A client that leaves a long queue appends after one conflict, because it also has to send
        the commit that notifies the next waiter.
        """
        leaves_long_queue = LONG <= len(new.queue) < len(old.queue)
        return self.refused > (0 if leaves_long_queue else 1) and not self.me.max_queued

    def must_notify(self, view: View) -> bool:
        """Return whether this change must commit the tail to wake waiters; see rules/tail.py."""
        return self.appended and bool(sessions_to_notify(self.vm, view.value))

    def make_room(self, error: RecordError, *, current: bool) -> None:
        """Prepare a smaller commit if the last one was too large; otherwise raise ``error``.

        ``current``: the record came from the store during this change. If it came from a cache,
        no waiter is dropped yet: the caller reads the record first.
        """
        size, self._size = self._size, 0
        if not size or not (error.too_large or size > self.me.max_record_size):
            raise error
        if current:
            if not self._queued:
                raise error
            self._excess += 1 + self._excess // 4

    def fit(self, old: JobRecord, new: JobRecord) -> JobRecord:
        """Return ``new`` without the waiters for which the store has no room.

        Raises:
            RecordError: There is no room for the waiter that this change adds.
        """
        self._dropped = new.overflow(self._excess) if self._excess else ()
        if not self._dropped:
            return new
        ids = {ticket.id for ticket in self._dropped}
        if not ids.issubset(ticket.id for ticket in old.queue):
            msg = f"VM {self.vm!r}: its record has no room for another waiter; try again later"
            raise RecordError(msg, too_large=True)
        return new.part(ids)

    def request(self, view: View, new: JobRecord, ended: frozenset[str]) -> Append | Commit:
        """What makes the record that was seen into the ``new`` one; the ``ended`` hear nothing."""
        author = self.session.id
        # Waiters that a pause keeps waiting must know it: they claim their jobs when it ends.
        delayed = due(new) if self.me.pauses else ()
        if (
            not delayed
            and self._may_append(view, new)
            and (line := line_of(view.record, new, author))
        ):
            self.appended = True
            return Append(self.vm, line, author)
        wake = woken(view.record, new, author) | sessions_to_notify(self.vm, view.value)
        if delayed:
            wake |= {ticket.session for ticket in delayed}
        if self._dropped:
            gone = {ticket.session for ticket in self._dropped} - new.sessions()
            wake -= frozenset(sorted(gone)[MAX_DROPPED_WAKEUPS:])
        value = self._value(view.record, new)
        self._size, self._queued = len(value or b""), len(new.queue)
        return Commit(self.vm, view.version, value, author, wake - ended)

    def _may_append(self, view: View, new: JobRecord) -> bool:
        """Return whether to append. The store does not check the size of an append.

        So waiters join by append only up to half the size limit. The other half is for the appends
        that other clients send at the same time.
        """
        if self._dropped or not self.crowded(view.record, new):
            return False
        joins = len(new.queue) > len(view.record.queue)
        return not joins or len(view.value or b"") < self.me.max_record_size / 2

    def _value(self, old: JobRecord, new: JobRecord) -> bytes | None:
        """Encode ``new``, with marks if the store can lose writes."""
        value = encode(new)
        if value is None or not self.me.pauses:
            return value
        marked = Marked(value)
        marked.exclusive = grants(new)
        if needs_replicas(old, new):
            self.unreplicated = new.async_
        marked.replicated = self.unreplicated is not None
        return marked

    def rewrites(self, record: JobRecord) -> bool:
        """Return whether ``record`` must be written again although the edit changes nothing.

        This is so if an unanswered commit needed the replicas: a read shows only that the primary
        has it. Raises OutcomeUnknown if its async job is gone, since a fail-over may have lost it.
        """
        if self.unreplicated is None or not self.unheard:
            return False
        if same_job(record.async_, self.unreplicated):
            return True
        msg = "the store did not confirm a change of the async job, which has ended or was lost"
        raise OutcomeUnknown(f"VM {self.vm!r}: {msg}", vm=self.vm)

    def send(self, change: Append | Commit, expected: int, found: R) -> Op[Reply | Versioned]:
        """Send what the edit has made of the record of that version, in which it found that."""
        try:
            reply: Reply | Versioned = yield change
            self._size = 0
            if isinstance(reply, Stale):
                self.appended, self._excess = False, 0
            return reply
        except (ClientClosed, RecordError):
            raise
        except BackendUnavailable as error:
            self._size = 0
            if error.unanswered:
                self.doubted, self._expected, self._found = True, expected, found
                self.session.doubt(self.vm)
            raise
        except BaseException:  # cancelled while it was under way
            self.session.doubt(self.vm)
            raise

    def looked(self, version: int) -> None:
        """The record was read. If it has changed, a commit that was in doubt may have done it."""
        if self.doubted and version != self._expected:
            self.unheard += (self._found,)
        self.doubted = False

    def failed(self, error: BackendUnavailable | ClientClosed) -> Op[None]:
        """The store did not answer. At least one more try, as a pooled connection may be dead.

        No more, if the store was closed with its client.
        """
        if isinstance(error, BackendUnavailable):
            self.failures += 1
            if self.failures == 1:
                return
            if self.me.clock.monotonic() < self.until:
                yield from ask(Wait(_pause(self.failures)))
                return
        if self.doubted or self.unheard:
            raise OutcomeUnknown(f"VM {self.vm!r}: {error}", vm=self.vm) from error
        raise error
