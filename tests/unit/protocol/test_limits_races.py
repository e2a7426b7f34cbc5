"""Races of a request with ``limits=`` that the simulation has found."""

from __future__ import annotations

from typing import Any

from distjob import Client
from distjob.rules.reserved import RESOURCES
from distjob.testing.memory import MemoryServer, MemoryStore
from distjob.testing.replay import EVENT_TIMEOUT
from support.wait import until


def test_request_starts_again_if_its_job_is_evicted_while_it_binds_the_places() -> None:
    """The loss of the job releases the places in the background, before the request sees it.

    The places are not bound to the job yet, so they must be removed and not left without an owner.
    """
    server, evicted = MemoryServer(), []

    class EvictingStore(MemoryStore):
        def commit(self, vm: str, *args: Any) -> Any:
            if vm == RESOURCES.key_of("a") and not evicted and (job := operator.status("vm").long):
                evicted.extend(operator.evict("vm", [job.ticket]))
                until(lambda: operator.resource("b").idle)
            return super().commit(vm, *args)

    with (
        Client(MemoryStore(server)) as operator,
        Client(EvictingStore(server), ttl=10 * EVENT_TIMEOUT) as jobs,
        jobs.begin_async("vm", "backup", limits={"a": 1, "b": 1}, wait=EVENT_TIMEOUT) as lease,
    ):
        assert lease.token > evicted[0].token
        assert [[place.vms for place in r.holders] for r in jobs.resources()] == [[("vm",)]] * 2
