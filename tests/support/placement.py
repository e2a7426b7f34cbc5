"""Helpers for the tests of placements."""

from __future__ import annotations

from distjob import Client
from distjob.placement.rules import key_of
from distjob.store import ABSENT, Committed


def corrupt(client: Client, vm: str) -> None:
    """Store an unreadable placement for ``vm``, which must have none."""
    session = client._state.session.id
    assert isinstance(
        client._store.commit(key_of(vm).stored, ABSENT, b"garbage", session, ()), Committed
    )
