"""The JSON form of a history, for ``distjob history --json`` and ``GET /v1/history/{vm}``.

Scripts depend on this format. Keys may be added, but removing a key or changing its meaning
requires a new major version. A value that does not apply is null. Times are seconds since the
epoch.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import asdict, replace

from distjob.history.display import without_secrets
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
    shown = map(without_secrets, history.entries)
    entries = tuple(EntryData(**asdict(entry), summary=entry.summary) for entry in shown)
    return replace(HistoryData(**asdict(history)), entries=entries)
