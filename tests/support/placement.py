"""Helpers for the tests of placements."""

from __future__ import annotations

from distjob import Client
from distjob.placement.rules import PLACEMENT


def corrupt(client: Client, vm: str) -> None:
    """Replace the placement of ``vm`` with an unreadable one."""
    store, session = client._store, client._state.session.id
    version = store.read_range(PLACEMENT.range, vm).version
    store.commit_range(PLACEMENT.range, vm, version, b"garbage", session)
