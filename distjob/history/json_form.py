"""The JSON form of a history, for ``distjob history --json`` and ``GET /v1/history/{vm}``.

Scripts depend on this format. Keys may be added, but removing a key or changing its meaning
requires a new major version. A value that does not apply is null. Times are seconds since the
epoch.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import asdict, replace

from distjob._util.scrub import scrubbed
from distjob.history.rules import History, HistoryEntry

_Version = Annotated[str, msgspec.Meta(pattern=r"^1\.[0-9]+$", description="Format version.")]


class EntryData(HistoryEntry, frozen=True, kw_only=True):
    """One request for a job, from its start to its outcome."""

    summary: Annotated[str, msgspec.Meta(description="The outcome and its details.")] = ""


class HistoryData(History, frozen=True, kw_only=True):
    """The past and present jobs of one VM."""

    entries: tuple[EntryData, ...] = ()
    format_version: _Version = "1.0"


def history_data(history: History) -> HistoryData:
    """Return ``history`` in the form to pass to `msgspec.json.encode`."""
    entries = tuple(map(_entry_data, history.entries))
    return replace(HistoryData(**asdict(history)), entries=entries)


def _entry_data(entry: HistoryEntry) -> EntryData:
    # The dashboard has no login, and a stored error can be older than the rules for secrets.
    if entry.error and entry.reason:
        entry = replace(entry, reason=scrubbed(entry.reason))
    return EntryData(**asdict(entry), summary=entry.summary)
