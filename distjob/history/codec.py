"""The stored form of a history, and the limits on what it keeps.

A history is stored like a placement: in a range or under a reserved name, in the extension field of
a job record without jobs. Versions that predate histories see an idle VM and leave it alone.

A fleet has a history for each of its VMs, so they are compressed. They have one column for
each field of the entries, with times and tokens as differences, which saves another 40 %. The time
of the oldest entry is not compressed, so that a sweep can skip a history cheaply. The limits are
stored too, because a client that reads or sweeps may not have the setting.

Encoding a full history takes several times as long as a job. So a write usually appends a *batch*
with only its own entries. Every few writes, one of them merges the batches and applies the limits.

One wrong wall clock must not delete the entries of other hosts. So ``keep`` removes the entries
that were written first, and ``max_age`` is measured against a time that a second clock confirms
(see `Stamp`).

``keep`` does not apply to the outcomes of accepted jobs, and the size limit removes them last.

The second clock is that of another host, or a monotonic one. So with only one active host, an entry
can stay for longer. Hosts are told apart by name, so containers that share a wrong clock can
confirm each other.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise
from math import inf
from typing import Any

import msgspec

from distjob._util.keys import HISTORIES
from distjob.errors import RecordError
from distjob.history.rules import (
    MAX_WRITE_DELAY,
    HistoryBlocker,
    HistoryEntry,
    HistoryGap,
    is_accepted,
    merge,
    outcome_tickets,
)
from distjob.rules import codec

ALL_VMS = ""
"""The name of the history that has no entries, but the gaps that can affect any VM."""
MAX_BYTES = 256 * 1024
"""The largest value. A larger history loses its oldest entries, whatever ``keep`` is."""
MAX_BATCHES = 16
_MAX_TEXT = 64 * 2**20
"""The most bytes of JSON in all batches. `MAX_KEEP` entries with the longest texts need less."""
_STAMP_INTERVAL = 3600.0
"""Seconds between a sweeper's stamps on a history whose age is not confirmed yet."""
_LATER_TIMES = ("granted", "ended", "left_at")
_DICTIONARY = (
    b'{"gaps":[],"removed_until":null,"columns":{"ticket":[""],"job":["modify"],"slots":[["sync"]],'
    b'"api":["query"],"controller":[""],"host":[""],"pid":[],"token":[],"requested":[],"granted":'
    b'[0],"ended":[],"outcome":["ended"],"error":[null],"reason":[null],"by":[null],"behind":[[]],'
    b'"left":[null],"left_at":[null],"self_reported":[true]}}'
)
"""The preset dictionary of zlib, which halves a small batch. Stored data depends on every byte."""


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """The clocks of the client that last wrote a history. A stored history can lack it."""

    host: str
    wall: float
    monotonic: float
    confirmed: float = -inf
    """The time against which age is measured. It is never later than `wall`.

    It advances to a time that the wall clocks of two hosts have reached, or by the time that has
    passed on one host's monotonic clock. A reboot can only make the latter too short.
    """

    def after(self, last: Stamp) -> Stamp:
        """Return this stamp with the time that it confirms together with an earlier one."""
        if last.host == self.host:
            reached = last.confirmed + max(0.0, self.monotonic - last.monotonic)
        else:
            reached = last.wall
        return self.confirm(reached)

    def confirm(self, time: float) -> Stamp:
        """Return this stamp after a second clock has been seen at ``time``."""
        return msgspec.structs.replace(self, confirmed=min(self.wall, max(self.confirmed, time)))


class StoredHistory(msgspec.Struct, frozen=True):
    """The content of a history record."""

    keep: int
    max_age: float
    entries: Sequence[HistoryEntry] = ()
    """In the order of their last writes; those of concurrent writes by time."""
    gaps: Sequence[HistoryGap] = ()
    removed_until: float | None = None
    """See `History.removed_until`."""

    @property
    def oldest(self) -> float:
        """The time from which the age of the oldest entry or gap is counted."""
        times = [entry.updated for entry in self.entries] + [gap.end for gap in self.gaps]
        return min(times, default=inf)

    def add(self, entries: Sequence[HistoryEntry], gaps: Sequence[HistoryGap]) -> StoredHistory:
        """Return this history with more entries and gaps. A gap replaces its shorter self."""
        by_start = {(gap.start, gap.controller): gap for gap in (*self.gaps, *gaps)}
        tickets = {entry.ticket for entry in entries}
        old = [entry for entry in self.entries if entry.ticket not in tickets]
        new = merge((*(entry for entry in self.entries if entry.ticket in tickets), *entries))
        # Controllers collect entries before they write them, so their batches overlap. An entry
        # that is later than this delay explains is from a clock that is ahead, and stays in front.
        start, latest = len(old), new[-1].updated + 2 * MAX_WRITE_DELAY if new else -inf
        while start and new and new[0].updated <= old[start - 1].updated <= latest:
            start -= 1
        merged = old[:start] + merge((*old[start:], *new))
        return msgspec.structs.replace(self, entries=merged, gaps=list(by_start.values()))

    def trim(self, wall: float, keep: int) -> StoredHistory:
        """Return the last ``keep`` entries and gaps that are not too old at the time ``wall``.

        The entries with outcomes of accepted jobs stay in addition, until they are too old.
        """
        oldest, outcomes = wall - self.max_age, outcome_tickets(self.entries)
        others = [entry.ticket for entry in self.entries if entry.ticket not in outcomes]
        too_old = (entry.ticket for entry in self.entries if entry.updated <= oldest)
        gaps = [gap for gap in self.gaps[-keep:] if keep and gap.end > oldest]
        return self.without({*others[: -keep or None], *too_old}, gaps)

    def without(self, tickets: set[str], gaps: Sequence[HistoryGap] = ()) -> StoredHistory:
        """Return this history without the entries of ``tickets``, and with only these ``gaps``."""
        entries = [entry for entry in self.entries if entry.ticket not in tickets]
        removed = [entry.updated for entry in self.entries if entry.ticket in tickets]
        removed_until = max([*removed, self.removed_until or 0.0]) or None
        return StoredHistory(self.keep, self.max_age, entries, gaps, removed_until)


class _Batch(msgspec.Struct, frozen=True):
    """A part of a history, in the form that is compressed."""

    gaps: Sequence[HistoryGap]
    removed_until: float | None
    columns: dict[str, list[Any]]
    """The values of each field of `HistoryEntry`. A reader ignores fields that it does not know."""


class _Packed(msgspec.Struct, frozen=True):
    keep: int
    max_age: float
    oldest: float
    """The time from which the age of the oldest entry or gap is counted."""
    batches: list[msgspec.Raw]
    """JSON strings: each is a `_Batch` as JSON, compressed with zlib, in base64."""
    appended: int = 0
    """The number of entries in all batches but the first."""
    stamp: Stamp | None = None
    setting: int | msgspec.UnsetType = msgspec.UNSET
    """The ``keep`` of the settings, in a history with outcomes, whose `keep` also counts those."""

    def next_stamp(self, now: Stamp) -> Stamp:
        """Return the stamp of a write at ``now``."""
        return now.after(self.stamp) if self.stamp else now.confirm(self.oldest)


class _Extension(msgspec.Struct, frozen=True):
    """The JSON object in the job record's ``more`` field."""

    history: _Packed


def encode(history: StoredHistory, stamp: Stamp, max_bytes: float) -> bytes | None:
    """Apply the limits, and return the bytes to store; None if nothing is left to store."""
    kept = history.trim(stamp.confirmed, history.keep)
    while kept.entries or kept.gaps:
        outcomes = len(outcome_tickets(kept.entries))
        packed = _Packed(kept.keep, kept.max_age, kept.oldest, [_compress(kept)], 0, stamp)
        value = _frame(_with_room(packed, len(kept.entries)) if outcomes else packed)
        if len(value) <= min(max_bytes, MAX_BYTES):
            return value
        if others := max(len(kept.entries) - outcomes, len(kept.gaps)):
            # Each round encodes all outcomes again, so many of them call for larger steps.
            kept = kept.trim(stamp.confirmed, others // 4 if outcomes > others else others * 3 // 4)
        else:
            kept = kept.without({entry.ticket for entry in kept.entries[: 1 + outcomes // 8]})
    return None


def _with_room(packed: _Packed, entries: int) -> _Packed:
    """Return a history whose ``keep`` is raised by ``entries``; see `_Packed.setting`."""
    return msgspec.structs.replace(packed, keep=packed.keep + entries, setting=packed.keep)


def extend(
    vm: str, value: bytes | None, new: StoredHistory, now: Stamp, max_bytes: float
) -> bytes | None:
    """Return the stored history ``value`` with the content and the limits of ``new``.

    Raises `RecordError` as `decode` does.
    """
    if value is None:
        return encode(new, now.confirm(now.wall), max_bytes)
    old = _unpack(vm, value)
    stamp = old.next_stamp(now)
    appended, oldest = old.appended + len(new.entries), min(old.oldest, new.oldest)
    expired = oldest + new.max_age <= stamp.confirmed
    if len(old.batches) < MAX_BATCHES and appended < new.keep and not expired:
        batches = [*old.batches, _compress(new)]
        packed = _Packed(new.keep, new.max_age, oldest, batches, appended, stamp)
        if old.setting or any(map(is_accepted, new.entries)):
            count = old.keep - old.setting if old.setting else old.keep + old.appended
            packed = _with_room(packed, count + len(new.entries))
        longer = _frame(packed)
        if len(longer) <= min(max_bytes, MAX_BYTES):
            return longer
    history = msgspec.structs.replace(decode(vm, value), keep=new.keep, max_age=new.max_age)
    return encode(history.add(new.entries, new.gaps), stamp, max_bytes)


def decode(vm: str, value: bytes) -> StoredHistory:
    """Decode the history of ``vm``, which may exceed its limits until it is trimmed.

    Raises `RecordError` if it is corrupt or too new.
    """
    packed = _unpack(vm, value)
    try:
        batches = list(_decompress(packed.batches))
        first, *appended = (_from_columns(batch.columns) for batch in batches)
    except (*codec.MALFORMED, TypeError, OverflowError, zlib.error) as error:
        raise _unreadable(vm) from error
    removed = max((batch.removed_until for batch in batches if batch.removed_until), default=None)
    keep = packed.setting or packed.keep
    history = StoredHistory(keep, packed.max_age, first, removed_until=removed)
    for entries in appended:
        history = history.add(entries, ())
    return history.add((), [gap for batch in batches for gap in batch.gaps])


def confirm_by_others(now: Stamp, values: Iterable[bytes]) -> Stamp:
    """Return ``now`` with the time that other hosts have confirmed by writing any of ``values``."""
    for value in values:
        with suppress(RecordError):
            if (last := _unpack(ALL_VMS, value).stamp) and last.host != now.host:
                now = now.after(last)
    return now


def is_due(value: bytes, now: Stamp) -> bool:
    """Return whether this client's clock finds an entry too old. A corrupt history has none."""
    with suppress(RecordError):
        packed = _unpack(ALL_VMS, value)
        return packed.oldest + packed.max_age <= now.wall
    return False


def expire(value: bytes, now: Stamp, max_bytes: float) -> bytes | None:
    """Return a stored history without its old entries; ``value`` itself if it needs no write.

    If only this client's wall clock finds an entry too old, the history just gets its stamp, which
    another host or a later sweep can confirm. Raises `RecordError` as `decode` does.
    """
    packed = _unpack(ALL_VMS, value)
    expiry, last, stamp = packed.oldest + packed.max_age, packed.stamp, packed.next_stamp(now)
    if expiry <= stamp.confirmed:
        return encode(decode(ALL_VMS, value), stamp, max_bytes)
    is_recent = (
        last and last.host == now.host and 0 <= now.monotonic - last.monotonic < _STAMP_INTERVAL
    )
    if now.wall < expiry or is_recent:
        return value
    stamped = _frame(msgspec.structs.replace(packed, stamp=stamp))
    return (
        stamped if len(stamped) <= max_bytes else encode(decode(ALL_VMS, value), stamp, max_bytes)
    )


def _frame(packed: _Packed) -> bytes:
    return codec.wrap(_Extension(packed))


def _unpack(vm: str, value: bytes) -> _Packed:
    try:
        return msgspec.json.decode(codec.decode(vm, 0, value).more, type=_Extension).history
    except (RecordError, *codec.MALFORMED) as error:
        raise _unreadable(vm) from error


def _unreadable(vm: str) -> RecordError:
    return RecordError(
        f"VM {vm!r}: its history is corrupt or from a newer distjob. Upgrade, or delete {vm!r} from"
        " the store's range 'histories' (before distjob migrate: the record whose name begins with"
        f" {HISTORIES.key_of(vm).rstrip('.')!r})"
    )


def _compress(history: StoredHistory) -> msgspec.Raw:
    batch = _Batch(history.gaps, history.removed_until, _to_columns(history.entries))
    compressor = zlib.compressobj(zdict=_DICTIONARY)
    data = compressor.compress(msgspec.json.encode(batch)) + compressor.flush()
    return msgspec.Raw(msgspec.json.encode(data))


def _decompress(batches: Iterable[msgspec.Raw]) -> Iterator[_Batch]:
    room = _MAX_TEXT
    for batch in batches:
        data = msgspec.json.decode(batch, type=bytes)
        text = zlib.decompressobj(zdict=_DICTIONARY).decompress(data, room + 1)
        if (room := room - len(text)) < 0:
            raise ValueError("the batches are too large")
        yield msgspec.json.decode(text, type=_Batch)


def _to_columns(entries: Sequence[HistoryEntry]) -> dict[str, list[Any]]:
    rows = map(msgspec.structs.astuple, entries)
    names = HistoryEntry.__struct_fields__
    columns = dict(zip(names, map(list, zip(*rows, strict=True)), strict=False))
    if columns:
        if not any(columns["job_name"]):  # the usual case, for which `_DICTIONARY` was made
            del columns["job_name"]
        columns["behind"] = [jobs and [*map(_stored_blocker, jobs)] for jobs in columns["behind"]]
        starts = [round(1000 * time) for time in columns["requested"]]
        for name in _LATER_TIMES:  # as milliseconds after the request
            pairs = zip(columns[name], starts, strict=True)
            columns[name] = [None if t is None else round(1000 * t) - start for t, start in pairs]
        tokens = [token or 0 for token in columns["token"]]
        for name, numbers in ("requested", starts), ("token", tokens):
            columns[name] = [number - previous for previous, number in pairwise((0, *numbers))]
    return columns


def _stored_blocker(job: HistoryBlocker) -> dict[str, str]:
    return {name: value for name, value in msgspec.structs.asdict(job).items() if value is not None}


def _from_columns(columns: dict[str, list[Any]]) -> list[HistoryEntry]:
    if not columns:
        return []
    starts = list(accumulate(columns["requested"]))
    columns["requested"] = [start / 1000 for start in starts]
    columns["token"] = [token or None for token in accumulate(columns["token"])]
    for name in _LATER_TIMES:
        pairs = zip(columns[name], starts, strict=True)
        columns[name] = [None if ms is None else (start + ms) / 1000 for ms, start in pairs]
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    return msgspec.convert(rows, list[HistoryEntry])
