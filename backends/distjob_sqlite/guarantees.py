"""The guarantees of the SQLite store; `distjob.store.Guarantees` explains each field."""

from __future__ import annotations

from distjob.store import Guarantees

FILE = Guarantees(
    reach="host", wakes="poll", ends="timed", durable=True, versions_survive_loss=True
)
