"""The stored form of a history, and the limits on what it keeps.

A history is stored like a placement: under a reserved name, in the extension field of a job record
without jobs. Versions of distjob that predate histories see an idle VM and leave it alone.

Every scan of the store transfers these values, so they are compressed. They have one column for
each field of the entries, with times and tokens as differences, which saves another 40 %. The time
at which the oldest entry expires is not compressed, so that a sweep can skip a history cheaply. The
limits are stored too, because a client that reads or sweeps may not have the setting.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from itertools import accumulate, pairwise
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
_LATER_TIMES = ("granted", "ended", "left_at")


class StoredHistory(msgspec.Struct, frozen=True):
    """The content of a history record."""

    keep: int
    max_age: float
    entries: Sequence[HistoryEntry] = ()
    """The least recently updated first."""
    gaps: Sequence[HistoryGap] = ()
    removed_until: float | None = None
    """See `History.removed_until`."""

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


class _Columns(msgspec.Struct, frozen=True):
    """A `StoredHistory` in the form that is compressed."""

    rest: StoredHistory
    """The history without its entries."""
    columns: dict[str, list[Any]]
    """The values of each field of `HistoryEntry`. A reader ignores fields that it does not know."""


class _Packed(msgspec.Struct, frozen=True):
    expires: float
    """When the oldest entry or gap exceeds ``max_age``."""
    data: msgspec.Raw
    """A JSON string: `_Columns` as JSON, compressed with zlib, in base64."""


class _Extension(msgspec.Struct, frozen=True):
    """The JSON object in the job record's ``more`` field."""

    history: _Packed


def encode(history: StoredHistory, wall: float, max_bytes: float) -> bytes | None:
    """Apply the limits, and return the bytes to store; None if nothing is left to store."""
    keep = history.keep
    while keep:
        kept = history.trim(wall, keep)
        times = [entry.updated for entry in kept.entries[:1]] + [gap.end for gap in kept.gaps]
        if not times:
            break
        data = msgspec.json.encode(zlib.compress(msgspec.json.encode(_to_columns(kept))))
        extension = _Extension(_Packed(min(times) + kept.max_age, msgspec.Raw(data)))
        value = codec.frame(JobRecord(more=msgspec.Raw(msgspec.json.encode(extension))))
        if len(value) <= min(max_bytes, MAX_BYTES):
            return value
        keep = max(len(kept.entries), len(kept.gaps)) * 3 // 4
    return None


def decode(vm: str, value: bytes) -> StoredHistory:
    """Decode the history of ``vm``. Raises `RecordError` if it is corrupt or too new."""
    try:
        data = msgspec.json.decode(_unpack(value).data, type=bytes)
        return _from_columns(msgspec.json.decode(zlib.decompress(data), type=_Columns))
    except (RecordError, KeyError, TypeError, ValueError, msgspec.DecodeError, zlib.error) as error:
        raise RecordError(
            f"VM {vm!r}: its history is corrupt or from a newer distjob. Upgrade, or delete the"
            f" record whose name begins with {HISTORIES.key_of(vm).rstrip('.')!r}"
        ) from error


def has_expired_entries(value: bytes, wall: float) -> bool:
    """Return whether a stored history has something to remove; False if it is unreadable."""
    try:
        return _unpack(value).expires <= wall
    except (RecordError, msgspec.DecodeError):
        return False


def _to_columns(history: StoredHistory) -> _Columns:
    rows = map(msgspec.structs.astuple, history.entries)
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
    return _Columns(msgspec.structs.replace(history, entries=()), columns)


def _from_columns(stored: _Columns) -> StoredHistory:
    columns = stored.columns
    if not columns:
        return stored.rest
    starts = list(accumulate(columns["requested"]))
    columns["requested"] = [start / 1000 for start in starts]
    columns["token"] = [token or None for token in accumulate(columns["token"])]
    for name in _LATER_TIMES:
        pairs = zip(columns[name], starts, strict=True)
        columns[name] = [None if ms is None else (start + ms) / 1000 for ms, start in pairs]
    rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    return msgspec.structs.replace(stored.rest, entries=msgspec.convert(rows, list[HistoryEntry]))


def _unpack(value: bytes) -> _Packed:
    return msgspec.json.decode(codec.decode(ALL_VMS, 0, value).more, type=_Extension).history
