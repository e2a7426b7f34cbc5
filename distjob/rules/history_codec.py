"""The stored form of a history, and the limits on what it keeps.

A history is stored like a placement: under a reserved name, in the extension field of a job record
without jobs. Versions of distjob that predate histories see an idle VM and leave it alone.

Every scan of the store transfers these values, so they are compressed. The time at which the oldest
entry expires is not, so that a sweep can skip a history without decompressing it. The limits are
stored too, because the client that reads or sweeps may not have the ``history`` setting.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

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


class _Packed(msgspec.Struct, frozen=True):
    expires: float
    """When the oldest entry or gap exceeds ``max_age``."""
    data: msgspec.Raw
    """A JSON string: the `StoredHistory` as JSON, compressed with zlib, in base64."""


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
        data = msgspec.json.encode(zlib.compress(msgspec.json.encode(kept)))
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
        return msgspec.json.decode(zlib.decompress(data), type=StoredHistory)
    except (RecordError, ValueError, msgspec.DecodeError, zlib.error) as error:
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


def _unpack(value: bytes) -> _Packed:
    return msgspec.json.decode(codec.decode(ALL_VMS, 0, value).more, type=_Extension).history
