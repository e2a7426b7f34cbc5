"""Creates and deletes the buckets of ranges; see `distjob_zookeeper.layout`.

A listing reads every bucket of its range, so an empty bucket is deleted: by the client that has
deleted its last value, or else by the next listing. The nodes above the buckets stay: at most two
for each range, and there is one range for each host.

ZooKeeper refuses to delete a node that has children, so no value is lost. A
reader takes a missing bucket for an empty one, and a writer creates it and commits again. A bucket
that has never had a child is left to that writer. If the bucket is used and deleted even before the
second commit, that commit fails without a change, and the protocol retries it.
"""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Sequence
from functools import partial
from typing import Any

from kazoo.exceptions import NoNodeError

from distjob.backend.connection import StoreError
from distjob_zookeeper.client.requests import MultiFailure, Requester, create, exists, multi
from distjob_zookeeper.layout import Layout

log = logging.getLogger("distjob.zookeeper")


async def create_bucket(connection: Requester, layout: Layout, path: str) -> None:
    """Create the missing nodes above the value at ``path``. Raises `StoreError`."""
    (result,) = await connection.request(create(posixpath.dirname(path)), change=True)
    if isinstance(result, MultiFailure) and isinstance(result.error, NoNodeError):
        ends = [end for end in range(len(layout.ranges), len(path)) if path[end] == "/"]
        await connection.request(*(create(path[:end]) for end in ends), change=True)


async def delete_empty_buckets(
    connection: Requester, buckets: Sequence[str], stats: Sequence[Any] | None = None
) -> None:
    """Delete those ``buckets`` that have become empty. Their ``stats`` are read if not given.

    A failure is only logged, because the caller's operation has succeeded.
    """
    try:
        if stats is None:
            stats = await connection.request(*map(exists, buckets))
        deletions = [
            multi(partial(_delete, bucket))
            for bucket, stat in zip(buckets, stats, strict=True)
            if stat and stat.cversion and not stat.numChildren
        ]
        if deletions:
            await connection.request(*deletions, change=True)
    except StoreError as fault:
        log.info("empty buckets are left for the next listing: %s", fault)


def _delete(node: str, txn: Any) -> None:
    txn.delete(node)
