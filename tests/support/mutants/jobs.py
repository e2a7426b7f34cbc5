"""Ways to break the rules of all jobs, for the simulation to notice."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest

from distjob.errors import RecordError
from distjob.protocol import begin, sweep, update, wait
from distjob.protocol.effects import perform
from distjob.protocol.state import IDLE, ClientState, Session
from distjob.protocol.state.holdings import Holdings
from distjob.rules.codec import decode, encode
from distjob.rules.fence import Fence, fence_of
from distjob.rules.jobs import Slot
from distjob.rules.record import JobRecord
from distjob.testing.memory import MemoryServer
from distjob.testing.sim import machine, workload
from distjob.testing.sim.network import SimServer
from distjob.testing.sim.resource import Resource

Patch = pytest.MonkeyPatch


def deadline_too_late(patch: Patch) -> None:
    """Neither the margin nor the moment of sending counts."""

    def renewed(self: Session, sent: float) -> None:
        self.deadline = sent + 1.3 * self.ttl
        self.next_renewal = sent + self.ttl / 3

    patch.setattr(Session, "mark_renewed", renewed)


def stale_commits_applied(patch: Patch) -> None:
    honest = MemoryServer.commit

    def commit(self, vm, expected, value, author, wake):
        return honest(self, vm, self.read(vm).version, value, author, wake)

    patch.setattr(SimServer, "commit", commit)


def author_unchecked(patch: Patch) -> None:
    def commit(self, vm, expected, value, author, wake):
        alive = self.alive(author)
        known = author if alive else self.open_session(1e9, "anybody")
        reply = MemoryServer.commit(self, vm, expected, value, known, wake)
        if not alive:
            self.close_session(known)
        return reply

    patch.setattr(SimServer, "commit", commit)


def tokens_stand_still(patch: Patch) -> None:
    honest = JobRecord.at
    patch.setattr(JobRecord, "at", lambda self, version: honest(self, version // 2 + 1))


def tokens_fall_after_a_loss(patch: Patch) -> None:
    honest = SimServer.lose_data

    def lose_data(self) -> None:
        honest(self)
        self._version = 0

    patch.setattr(SimServer, "lose_data", lose_data)


def guard_lets_all_in(patch: Patch) -> None:
    patch.setattr(Resource, "refuses", staticmethod(lambda marks, fence: False))


def guard_upside_down(patch: Patch) -> None:
    patch.setattr(
        Resource,
        "refuses",
        staticmethod(lambda marks, fence: any(fence.token > mark for mark in marks.values())),
    )


def guard_sees_slots_apart(patch: Patch) -> None:
    """As it was once: a grant raises the marks of its own slots only."""

    def learn(marks: dict[Slot, int], fence: Fence) -> None:
        marks.update(dict.fromkeys(fence.own, fence.token))

    patch.setattr(Resource, "learn", staticmethod(learn))


def guard_sees_slots_as_one(patch: Patch) -> None:
    """An async job's own calls are refused after its step's, whose token is larger."""

    def broken(record: JobRecord, ticket_id: str) -> Fence:
        honest = fence_of(record, ticket_id)
        return Fence(honest.own, *(honest.token for _ in Slot))

    patch.setattr(begin, "fence_of", broken)


def left_jobs_are_held(patch: Patch) -> None:
    """The floor of an async job that was left is still the token of who left it."""

    def broken(record: JobRecord, ticket_id: str) -> Fence:
        running = record.async_
        if running is None or not running.owner_gone:
            return fence_of(record, ticket_id)
        held = msgspec.structs.replace(running, owner_gone=None)
        return fence_of(msgspec.structs.replace(record, async_=held), ticket_id)

    patch.setattr(begin, "fence_of", broken)


def slots_ignored(patch: Patch) -> None:
    patch.setattr(JobRecord, "admits", lambda self, ticket: not self.masked(ticket))


def mask_ignored(patch: Patch) -> None:
    patch.setattr(JobRecord, "masked", lambda self, ticket: False)


def newest_first(patch: Patch) -> None:
    honest = JobRecord.promote

    def promote(self: JobRecord, wall: float) -> JobRecord:
        turned = msgspec.structs.replace(self, queue=self.queue[::-1])
        after = honest(turned, wall)
        return msgspec.structs.replace(after, queue=after.queue[::-1])

    patch.setattr(JobRecord, "promote", promote)


def one_too_many(patch: Patch) -> None:
    honest = JobRecord.count
    patch.setattr(JobRecord, "count", lambda self: honest(self) - 1)


def the_living_evicted(patch: Patch) -> None:
    def probe(state: ClientState, sessions: frozenset[str]) -> Iterator[object]:
        left = yield from perform(wait.Remaining(sessions))
        return frozenset(s for s in sessions if left[s] < state.ttl), state.ttl

    patch.setattr(wait, "probe", probe)


def the_dead_believed(patch: Patch) -> None:
    def probe(state: ClientState, sessions: frozenset[str]) -> Iterator[object]:
        yield from ()
        return frozenset(), state.ttl

    patch.setattr(begin, "probe", probe)


def impatience(patch: Patch) -> None:
    """Waiters that time out without having been let in, before their time."""
    honest = begin.wait_in_line

    def wait_in_line(state, session, vm, ticket_id, view, *, until):
        return honest(state, session, vm, ticket_id, view, until=until - 1.0)

    patch.setattr(begin, "wait_in_queue", wait_in_line)


def nobody_is_woken(patch: Patch) -> None:
    """No wake-ups, and the read after a quiet spell sees nothing new."""

    def nobody(old: JobRecord, new: JobRecord, author: str) -> frozenset[str]:
        return frozenset()

    def look(state: ClientState, vm: str) -> Iterator[object]:
        yield from ()
        return state.cache.snapshots.get(vm, IDLE)

    patch.setattr(update, "woken", nobody)
    patch.setattr(wait, "read_record", look)


def the_living_swept(patch: Patch) -> None:
    patch.setattr(sweep, "_is_expired", lambda job: not job.left)


def the_dead_never_evicted(patch: Patch) -> None:
    def probe(state: ClientState, sessions: frozenset[str]) -> Iterator[object]:
        yield from ()
        return frozenset(), 1e6

    patch.setattr(wait, "probe", probe)


def cancelled_begins_forgotten(patch: Patch) -> None:
    patch.setattr(begin._Attempt, "abandon", lambda self: iter(()))


def ends_forgotten(patch: Patch) -> None:
    patch.setattr(JobRecord, "end", lambda self, ticket_id, wall: self)


def sessions_left_open(patch: Patch) -> None:
    def close(state: ClientState) -> Iterator[object]:
        yield from ()

    patch.setattr(workload, "close", close)


def idle_records_kept(patch: Patch) -> None:
    patch.setattr(update, "encode", lambda record: encode(record) or b"distjob/2 a3e3e2f1 {}")
    patch.setattr(update, "decode", _lenient)
    patch.setattr(wait, "decode", _lenient)


def _lenient(vm: str, version: int, value: bytes | None) -> JobRecord:
    return JobRecord() if value and value.endswith(b" {}") else decode(vm, version, value)


def lost_at_once(patch: Patch) -> None:
    def renewed(self: Session, sent: float) -> None:
        self.deadline = sent + self.ttl / 6
        self.next_renewal = sent + self.ttl / 3

    patch.setattr(Session, "mark_renewed", renewed)


def losses_told_twice(patch: Patch) -> None:
    honest = Holdings.lose_all

    def lose_all(self: Holdings, *why: str) -> None:
        for held in self.jobs():
            held.loss_callbacks *= 2
        honest(self, *why)

    patch.setattr(Holdings, "lose_all", lose_all)


def losses_not_told(patch: Patch) -> None:
    honest = Holdings.lose_all

    def lose_all(self: Holdings, *why: str) -> None:
        for held in self.jobs():
            held.loss_callbacks = ()
        honest(self, *why)

    patch.setattr(Holdings, "lose_all", lose_all)


def records_unreadable(patch: Patch) -> None:
    def refuse(vm: str, version: int, value: bytes | None) -> JobRecord:
        if version % 10 == 7:
            raise RecordError("unreadable")
        return decode(vm, version, value)

    patch.setattr(update, "decode", refuse)


def flags_never_cleared(patch: Patch) -> None:
    patch.setattr(machine.SimSignal, "clear", lambda self: None)


def wake_ups_to_the_wrong(patch: Patch) -> None:
    """An operation that fails with an error of its own."""

    def broken(old: JobRecord, new: JobRecord, author: str) -> frozenset[str]:
        return frozenset((new.queue[0].session, author))  # there need not be one

    patch.setattr(update, "woken", broken)
