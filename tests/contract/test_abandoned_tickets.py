"""Tests that a client removes its own tickets (jobs and requests) that reappear in a record.

A store may lose an acknowledged write, as Redis does in a failover. If that write ended a job, the
record again contains a ticket of a live session whose client no longer knows the ticket.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from distjob import AsyncJob, Client, Job
from distjob.store import Committed
from support.fixtures.stores import Opener
from support.wait import until

Clients = Callable[..., Client]
STORES = ("memory", "memory+asyncio", "redis")
on_some_stores = pytest.mark.parametrize("open_store", STORES, indirect=True)


def lose_write(open_store: Opener, vm: str, write: Callable[[], object]) -> None:
    """Call ``write``, then restore the previous record of ``vm``, as if the write had been lost."""
    store = open_store()
    before = store.read(vm).value
    write()
    author = store.open_session(30.0, "restorer")
    reply = store.commit(vm, store.read(vm).version, before, author, ())
    assert isinstance(reply, Committed)
    store.close()


@on_some_stores
def test_lost_end_does_not_block_later_requests(clients: Clients, open_store: Opener) -> None:
    a, b = clients("ctl-a", ttl=30.0), clients("ctl-b", ttl=30.0)
    lose_write(open_store, "vm", a.begin("vm", Job.MODIFY).end)
    b.begin("vm", Job.MODIFY, wait=10).end()
    lose_write(open_store, "vm", a.begin_async("vm", AsyncJob.BACKUP).end)
    a.begin("vm", Job.MODIFY, wait=10).end()
    assert a.status("vm").idle


@on_some_stores
def test_list_removes_the_clients_own_abandoned_ticket(
    clients: Clients, open_store: Opener
) -> None:
    a, b = clients("ctl-a", ttl=30.0), clients("ctl-b", ttl=30.0)
    lose_write(open_store, "vm", a.begin("vm", Job.MODIFY).end)
    assert not b.status("vm").idle
    a.list()
    until(lambda: b.status("vm").idle)


@on_some_stores
def test_lost_detach_is_repeated(clients: Clients, open_store: Opener) -> None:
    a, b = clients("ctl-a", ttl=30.0), clients("ctl-b", ttl=30.0)
    lose_write(open_store, "vm", a.begin_async("vm", AsyncJob.BACKUP).detach)
    assert not why_ownerless(b)
    # The read shows the client that its detach was lost.
    a.status("vm")
    until(lambda: why_ownerless(b) == "detached")
    b.adopt("vm", AsyncJob.BACKUP).end()


def why_ownerless(client: Client) -> Any:
    """Return why the async job (``long``) has no owner; None if it has one or does not exist."""
    async_job = client.status("vm").long
    return async_job and async_job.left
