"""Write, read and expire the histories of VMs (see rules/history.py).

Operations put entries into `HistoryBuffer`. The history loop, which only a client with the setting
runs, writes them with one commit for each VM. No job ever waits for that loop.

A commit whose reply is lost is simply repeated, because entries merge by ticket id. It is not
*settled* (see update.py): that would make the store reject the session's other commits in transit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec

from distjob.errors import BackendUnavailable, ClientClosed, RecordError
from distjob.hooks import HistoryDropped
from distjob.protocol.effects import (
    CloseSession,
    Op,
    Read,
    Remaining,
    Report,
    Wait,
    perform,
)
from distjob.protocol.fanout import run_concurrently
from distjob.protocol.keepalive import create_session
from distjob.protocol.rewrite import rewrite
from distjob.protocol.state import ClientState, Session
from distjob.protocol.state.history import MAX_PENDING, HistoryBuffer
from distjob.protocol.status import PAGE, PAGE_PAUSE
from distjob.protocol.update import GRACE, SessionEnded, live_session, with_retries
from distjob.rules import codec, history_codec
from distjob.rules.history import (
    MAX_WRITE_DELAY,
    History,
    HistoryEntry,
    HistoryGap,
    Outcome,
    crash_gaps,
    entry_in_record,
    merge,
    select,
)
from distjob.rules.history_codec import ALL_VMS, Stamp, StoredHistory
from distjob.rules.reserved import HISTORIES, is_reserved
from distjob.rules.ticket import AsyncHolder, Holder, Left, Ticket
from distjob.store import Entry, Versioned

WRITE_DELAY = 1.0
"""Seconds for which entries are collected before they are written."""
WRITES_PER_SECOND = 15
"""Entries of more VMs than this are collected for longer, up to `MAX_WRITE_DELAY`."""
VMS_PER_WRITER = 50
"""One more concurrent writer starts for each of this many VMs that have unwritten entries."""
MAX_WRITERS = 4
"""Few enough to leave most of the store's connections to the jobs."""
_IDLE_WAIT = 86_400.0
_STORE_ERRORS = (BackendUnavailable, ClientClosed, SessionEnded)


# -- writing -----------------------------------------------------------------------------------


def history_loop(state: ClientState) -> Op[None]:
    """Write the buffered entries until the client closes. Sleep while there are none."""
    buffer = state.outbox.history
    while buffer is not None and not state.closing:
        buffer.wakeup.clear()
        if not (buffer.by_vm or buffer.gap):
            yield from perform(Wait(_IDLE_WAIT, buffer.wakeup))
            continue
        yield from perform(Wait(WRITE_DELAY, buffer.wakeup))
        delay = min(len(buffer.by_vm) / WRITES_PER_SECOND, MAX_WRITE_DELAY)
        if delay > WRITE_DELAY and buffer.size < MAX_PENDING // 2:
            yield from perform(Wait(delay - WRITE_DELAY, buffer.wakeup))
        if (session := state.session) is None or state.closing:
            continue
        try:
            yield from _write_all(state, buffer, session, state.clock.monotonic() + state.ttl)
        except Exception as error:  # noqa: BLE001  a loop that dies takes all leases with it
            yield from perform(Report("writing the history", error))


def write_at_close(state: ClientState, buffer: HistoryBuffer) -> Op[None]:
    """Write the last entries, after the client's session and all its jobs have ended."""
    if not (buffer.by_vm or buffer.gap):
        return
    sent_at = state.clock.monotonic()
    deadline = sent_at + state.ttl / 2
    with suppress(*_STORE_ERRORS):
        state.set_deadline(sent_at + 2 * GRACE)
        temporary = Session((yield from create_session(state)), state.ttl, sent_at)
        for _ in range(2):  # the first failure may only be a dead connection from the pool
            yield from _write_all(state, buffer, temporary, deadline, closing=True)
        state.set_deadline(state.clock.monotonic() + GRACE)
        yield from perform(CloseSession(temporary.id))


def report_unwritten(state: ClientState, buffer: HistoryBuffer) -> None:
    """Warn about the entries that a closed client could not write."""
    if buffer.size:
        why = f"the client was closed before it could write {buffer.size} of them"
        state.outbox.emit(HistoryDropped(why=why))


def _write_all(
    state: ClientState,
    buffer: HistoryBuffer,
    session: Session,
    deadline: float,
    *,
    closing: bool = False,
) -> Op[None]:
    """Write the entries of each VM. Stop at ``deadline``, or when the store fails."""
    failed = False

    def write(vm: str) -> Op[None]:
        nonlocal failed
        try:
            yield from _write(state, buffer, session, vm)
        except _STORE_ERRORS:  # the keep-alive loop deals with the session
            failed = True

    def writes(vms: Sequence[str]) -> Iterator[Op[None]]:
        for vm in vms:
            if failed or state.closing != closing or state.clock.monotonic() >= deadline:
                return
            yield write(vm)

    vms = [ALL_VMS, *buffer.by_vm] if buffer.gap else list(buffer.by_vm)
    if len(vms) > VMS_PER_WRITER:
        workers = min(MAX_WRITERS, 1 + len(vms) // VMS_PER_WRITER)
        yield from run_concurrently(state, writes(vms), deadline, workers)
    else:
        for operation in writes(vms):
            yield from operation


def _write(state: ClientState, buffer: HistoryBuffer, session: Session, vm: str) -> Op[None]:
    """Add the buffered entries of ``vm`` to its history, and remove them from the buffer."""
    pending, entries = tuple(buffer.by_vm.get(vm, ())), buffer.entries(vm)
    gap = buffer.gap if vm == ALL_VMS else None
    settings = buffer.settings
    new = StoredHistory(settings.keep, settings.max_age).add(entries, [gap] if gap else [])

    def edit(stored: Versioned) -> bytes | None:
        return history_codec.extend(vm, stored.value, new, _now(state), state.max_record_size)

    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    try:
        yield from rewrite(session, HISTORIES.key_of(vm), edit)
    except RecordError as error:  # a retry would fail too
        state.outbox.emit(HistoryDropped(why=str(error)))
    buffer.remove(vm, pending)
    if buffer.gap is gap:
        buffer.gap = None


def report_removal(
    state: ClientState, vm: str, jobs: Sequence[Holder], outcome: Outcome, reason: str = ""
) -> Op[None]:
    """Record that this client has evicted or discarded ``jobs``. A failure of the store is ignored.

    An operator's client often lacks the setting. It then adds its report at once, but only to a
    history that exists, and within the limits of that history.
    """
    if (buffer := state.outbox.history) is not None:
        for job in jobs:
            buffer.add(vm, job, outcome, by=state.owner, reason=reason or None)
        return
    if not jobs or is_reserved(vm) or (session := state.session) is None:
        return
    wall = round(state.clock.wall(), 3)
    fields = {"ended": wall, "by": state.owner, "reason": reason or None}
    entries = [entry_in_record(job, outcome, **fields) for job in jobs]

    def edit(stored: Versioned) -> bytes | None:
        if stored.value is None:
            return None
        old = history_codec.decode(vm, stored.value)
        new = StoredHistory(old.keep, old.max_age).add(entries, ())
        return history_codec.extend(vm, stored.value, new, _now(state), state.max_record_size)

    state.set_deadline(state.clock.monotonic() + GRACE)
    with suppress(RecordError, *_STORE_ERRORS):
        yield from rewrite(session, HISTORIES.key_of(vm), edit)


def remove_old_entries(state: ClientState, scanned: Sequence[Entry]) -> Op[None]:
    """Remove the entries that are too old from the histories in the result of a scan.

    Raises `BackendUnavailable` or `ClientClosed`.
    """
    histories = {
        key: stored.value
        for key, stored in scanned
        if HISTORIES.name_of(key) is not None and isinstance(stored, Versioned) and stored.value
    }
    confirmed = history_codec.confirm_by_others(_now(state), histories.values()).confirmed

    def expire(value: bytes | None) -> bytes | None:
        now = _now(state).confirm(confirmed)
        return value and history_codec.expire(value, now, state.max_record_size)

    for index, (key, value) in enumerate(histories.items()):
        if index % PAGE == PAGE - 1:
            yield from perform(Wait(PAGE_PAUSE))
        with suppress(RecordError, SessionEnded):  # the next sweep tries again
            if expire(value) is not value:
                deadline = state.clock.monotonic() + GRACE
                state.set_deadline(deadline + GRACE)
                session = yield from live_session(state, deadline)
                yield from rewrite(session, key, lambda stored: expire(stored.value))


def _now(state: ClientState) -> Stamp:
    return Stamp(state.owner.host, state.clock.wall(), state.clock.monotonic())


# -- reading -----------------------------------------------------------------------------------


def read(state: ClientState, vm: str, since: float | None, until: float | None) -> Op[History]:
    """Return the history of ``vm`` in a period, with its present jobs and the unwritten entries.

    Raises `BackendUnavailable`, `RecordError` or `ClientClosed`.
    """
    buffer = state.outbox.history

    def attempt() -> Op[History]:
        state.check_open()
        # An entry moves from the VM's record to the buffer, and from there to the history. Reading
        # them in this order cannot miss it.
        present = yield from _present_entries(vm)
        unwritten = buffer.entries(vm) if buffer else []
        gaps: list[HistoryGap] = [buffer.gap] if buffer and buffer.gap else []
        stored = yield from _read_stored(vm)
        common = yield from _read_stored(ALL_VMS)
        wall = state.clock.wall()
        if stored is None and buffer is not None:
            stored = StoredHistory(buffer.settings.keep, buffer.settings.max_age)
        if stored is None:
            return select(History(vm=vm, entries=tuple(merge(present))), since, until)
        past = stored.add(unwritten, common.gaps if common else ()).add((), gaps)
        past = past.trim(wall, past.keep)
        tickets = {entry.ticket for entry in present}
        entries = [entry if entry.ticket in tickets else _closed(entry) for entry in past.entries]
        entries = merge((*entries, *present))
        history = History(
            vm=vm,
            entries=tuple(entries),
            gaps=(*past.gaps, *crash_gaps(entries, wall)),
            removed_until=past.removed_until,
            enabled=True,
        )
        return select(history, since, until)

    return (yield from with_retries(state, attempt))


def _read_stored(vm: str) -> Op[StoredHistory | None]:
    value = (yield from perform(Read(HISTORIES.key_of(vm)))).value
    return None if value is None else history_codec.decode(vm, value)


def _closed(entry: HistoryEntry) -> HistoryEntry:
    """Give an end to a job without an owner that has left its VM's record without a report."""
    return entry if entry.ended else msgspec.structs.replace(entry, ended=entry.updated)


def _present_entries(vm: str) -> Op[list[HistoryEntry]]:
    """Return an entry for each holder and waiter in the record of ``vm``."""
    stored = yield from perform(Read(vm))
    record = codec.decode(vm, stored.version, stored.value)
    sessions = record.sessions()
    remaining = (yield from perform(Remaining(sessions))) if sessions else {}
    entries = []
    jobs: list[Holder | Ticket] = [holder for _, holder in record.holders()]
    jobs += record.queue
    for job in jobs:
        ticket = job if isinstance(job, Ticket) else job.ticket
        if isinstance(job, AsyncHolder) and job.owner_gone:
            entries.append(entry_in_record(job, Outcome(job.owner_gone)))
        elif remaining[ticket.session] > 0:
            entries.append(
                entry_in_record(job, Outcome.WAITING if job is ticket else Outcome.RUNNING)
            )
        elif isinstance(job, AsyncHolder) and job.outlives:
            entries.append(entry_in_record(job, Outcome.ORPHANED, left=Left.ORPHANED))
        else:
            entries.append(entry_in_record(job, Outcome.LOST))
    return entries
