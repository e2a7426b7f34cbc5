"""The guarantees of the SQLite store."""

from __future__ import annotations

from distjob.store import Guarantees

FILE = Guarantees(
    reach="host", wakes="poll", ends="timed", durable=True, versions_survive_loss=True
)
