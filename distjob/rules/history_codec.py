"""The stored form of a history, and the limits on what it keeps.

A history is stored like a placement: under a reserved name, in the extension field of a job record
without jobs. Versions of distjob that predate histories see an idle VM and leave it alone.

Every scan of the store transfers these values, so they are compressed. They have one column for
each field of the entries, with times and tokens as differences, which saves another 40 %. The time
of the oldest entry is not compressed, so that a sweep can skip a history cheaply. The limits are
stored too, because a client that reads or sweeps may not have the setting.

Encoding a full history takes several times as long as a job. So a write usually appends a *batch*
with only its own entries. Every few writes, one of them merges the batches and applies the limits.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from itertools import accumulate, pairwise
from math import inf
from typing import Any

import msgspec

from distjob.errors import RecordError
from distjob.rules import codec
from distjob.rules.history import HistoryEntry, HistoryGap, merge
from distjob.rules.record import JobRecord
from distjob.rules.reserved import HISTORIES

ALL_VMS = ""
"""The name of the history that has no entries, but the gaps that can affect any VM."""
MAX_BYTES = 256 * 1024
"""The largest value. A larger history loses its oldest entries, whatever ``keep`` is."""
MAX_BATCHES = 16
_LATER_TIMES = ("granted", "ended", "left_at")
_DICTIONARY = (
    b'{"gaps":[],"removed_until":null,"columns":{"ticket":[""],"job":["modify"],"slots":[["sync"]],'
    b'"api":["query"],"controller":[""],"host":[""],"pid":[],"token":[],"requested":[],"granted":'
    b'[0],"ended":[],"outcome":["ended"],"error":[null],"reason":[null],"by":[null],"behind":[[]],'
    b'"left":[null],"left_at":[null],"self_reported":[true]}}'
)
"""The preset dictionary of zlib, which halves a small batch. Stored data depends on every byte."""


class StoredHistory(msgspec.Struct, frozen=True):
    """The content of a history record."""

    keep: int
    max_age: float
    entries: Sequence[HistoryEntry] = ()
    """The least recently updated first."""
    gaps: Sequence[HistoryGap] = ()
    removed_until: float | None = None
    """See `History.removed_until`."""

    @property
    def oldest(self) -> float:
        """The time from which the age of the oldest entry or gap is counted."""
        times = [entry.updated for entry in self.entries[:1]] + [gap.end for gap in self.gaps]
        return min(times, default=inf)

    def add(self, entries: Sequence[HistoryEntry], gaps: Sequence[HistoryGap]) -> StoredHistory:
        """Return this history with more entries and gaps. A gap replaces its shorter self."""
        by_start = {(gap.start, gap.controller): gap for gap in (*self.gaps, *gaps)}
        merged = merge((*self.entries, *entries))
        return msgspec.structs.replace(self, entries=merged, gaps=list(by_start.values()))

    def trim(self, wall: float, keep: int) -> StoredHistory:
        """Return the newest ``keep`` entries and gaps that are not too old at the time ``wall``."""
        oldest = wall - self.max_age
        entries = [entry for entry in self.entries[-keep:] if entry.updated > oldest]
        gaps = [gap for gap in self.gaps[-keep:] if gap.end > oldest]
        removed_until = self.removed_until
        if removed := len(self.entries) - len(entries):
            removed_until = max(self.entries[removed - 1].updated, removed_until or 0.0)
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


class _Extension(msgspec.Struct, frozen=True):
    """The JSON object in the job record's ``more`` field."""

    history: _Packed


def encode(history: StoredHistory, wall: float, max_bytes: float) -> bytes | None:
    """Apply the limits, and return the bytes to store; None if nothing is left to store."""
    keep = history.keep
    while keep:
        kept = history.trim(wall, keep)
        if not (kept.entries or kept.gaps):
            break
        value = _frame(_Packed(kept.keep, kept.max_age, kept.oldest, [_compress(kept)]))
        if len(value) <= min(max_bytes, MAX_BYTES):
            return value
        keep = max(len(kept.entries), len(kept.gaps)) * 3 // 4
    return None


def extend(
    vm: str, value: bytes | None, new: StoredHistory, wall: float, max_bytes: float
) -> bytes | None:
    """Return the stored history ``value`` with the content and the limits of ``new``.

    Raises `RecordError` as `decode` does.
    """
    if value is None:
        return encode(new, wall, max_bytes)
    old = _unpack(vm, value)
    appended, oldest = old.appended + len(new.entries), min(old.oldest, new.oldest)
    if len(old.batches) < MAX_BATCHES and appended < new.keep and oldest + new.max_age > wall:
        batches = [*old.batches, _compress(new)]
        longer = _frame(_Packed(new.keep, new.max_age, oldest, batches, appended))
        if len(longer) <= min(max_bytes, MAX_BYTES):
            return longer
    history = msgspec.structs.replace(decode(vm, value), keep=new.keep, max_age=new.max_age)
    return encode(history.add(new.entries, new.gaps), wall, max_bytes)


def decode(vm: str, value: bytes) -> StoredHistory:
    """Decode the history of ``vm``, which may exceed its limits until it is trimmed.

    Raises `RecordError` if it is corrupt or too new.
    """
    packed = _unpack(vm, value)
    try:
        batches = [_decompress(data) for data in packed.batches]
        entries = [entry for batch in batches for entry in _from_columns(batch.columns)]
    except (KeyError, TypeError, ValueError, msgspec.DecodeError, zlib.error) as error:
        raise _unreadable(vm) from error
    removed = max((batch.removed_until for batch in batches if batch.removed_until), default=None)
    history = StoredHistory(packed.keep, packed.max_age, removed_until=removed)
    return history.add(entries, [gap for batch in batches for gap in batch.gaps])


def has_expired_entries(value: bytes, wall: float) -> bool:
    """Return whether a stored history has something to remove; False if it is unreadable."""
    try:
        packed = _unpack(ALL_VMS, value)
    except RecordError:
        return False
    return packed.oldest + packed.max_age <= wall


def _frame(packed: _Packed) -> bytes:
    return codec.frame(JobRecord(more=msgspec.Raw(msgspec.json.encode(_Extension(packed)))))


def _unpack(vm: str, value: bytes) -> _Packed:
    try:
        return msgspec.json.decode(codec.decode(vm, 0, value).more, type=_Extension).history
    except (RecordError, msgspec.DecodeError) as error:
        raise _unreadable(vm) from error


def _unreadable(vm: str) -> RecordError:
    return RecordError(
        f"VM {vm!r}: its history is corrupt or from a newer distjob. Upgrade, or delete the"
        f" record whose name begins with {HISTORIES.key_of(vm).rstrip('.')!r}"
    )


def _compress(history: StoredHistory) -> msgspec.Raw:
    batch = _Batch(history.gaps, history.removed_until, _to_columns(history.entries))
    compressor = zlib.compressobj(zdict=_DICTIONARY)
    data = compressor.compress(msgspec.json.encode(batch)) + compressor.flush()
    return msgspec.Raw(msgspec.json.encode(data))


def _decompress(data: msgspec.Raw) -> _Batch:
    text = zlib.decompressobj(zdict=_DICTIONARY).decompress(msgspec.json.decode(data, type=bytes))
    return msgspec.json.decode(text, type=_Batch)


def _to_columns(entries: Sequence[HistoryEntry]) -> dict[str, list[Any]]:
    rows = map(msgspec.structs.astuple, entries)
    names = HistoryEntry.__struct_fields__
    columns = dict(zip(names, map(list, zip(*rows, strict=True)), strict=False))
    if columns:
        starts = [round(1000 * time) for time in columns["requested"]]
        for name in _LATER_TIMES:  # as milliseconds after the request
            pairs = zip(columns[name], starts, strict=True)
            columns[name] = [None if t is None else round(1000 * t) - start for t, start in pairs]
        tokens = [token or 0 for token in columns["token"]]
        for name, numbers in ("requested", starts), ("token", tokens):
            columns[name] = [number - previous for previous, number in pairwise((0, *numbers))]
    return columns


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
