"""Interrupt a client after its n-th write while it connects.

    python -m compat.data.interrupt SETTINGS_JSON N

As a program, it kills itself with SIGKILL after the n-th write of the migration.
"""

from __future__ import annotations

import inspect
import itertools
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator

import pytest

import distjob
import distjob_sqlite.migration
import distjob_zookeeper.migration
from distjob_etcd.client.cluster import Cluster
from distjob_redis.client.server import Router
from distjob_zookeeper.client.connection import Connection


def after_migration_write(
    patch: pytest.MonkeyPatch, number: int, action: Callable[[], None]
) -> None:
    """Call ``action`` after write ``number`` (from 1) that a ``migration.py`` makes."""
    writes = itertools.count(1)

    def count_write() -> None:
        if next(writes) == number:
            action()

    def counting(original):
        async def ask(self, *args, **kwargs):
            in_migration = inspect.currentframe().f_back.f_globals["__name__"].endswith("migration")
            result = await original(self, *args, **kwargs)
            if in_migration and (kwargs.get("change") or kwargs.get("is_write")):
                count_write()
            return result

        return ask

    class Statements(tuple):
        __slots__ = ()

        def __iter__(self) -> Iterator[str]:
            for statement in super().__iter__():
                yield statement
                count_write()

    patch.setattr(Router, "execute", counting(Router.execute))
    for client in (Cluster, Connection):
        patch.setattr(client, "request", counting(client.request))
    sqlite = distjob_sqlite.migration
    patch.setattr(sqlite, "_LOCK_OUT", Statements(sqlite._LOCK_OUT))
    patch.setattr(distjob_zookeeper.migration, "_BATCH", 1)


if __name__ == "__main__":
    after_migration_write(
        pytest.MonkeyPatch(), int(sys.argv[2]), lambda: os.kill(os.getpid(), signal.SIGKILL)
    )
    distjob.connect(json.loads(sys.argv[1])).close()
