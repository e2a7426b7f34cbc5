"""Reads on a leader that has lost its followers, and will notice only after syncLimit."""

from __future__ import annotations

from functools import partial

import pytest

from distjob import BackendUnavailable
from distjob.config import load, open_backend, open_backend_async
from distjob.testing.contract import try_until
from support.fixtures.stores import AsyncOpener, Opener

CALLS = {
    "wait_idle": lambda jobs: jobs.wait_idle("vm", wait=0),
    "status": lambda jobs: jobs.status("vm"),
    "list": lambda jobs: jobs.list(),
    "history": lambda jobs: jobs.history("vm"),
    "placement": lambda jobs: jobs.placement("vm"),
    "placements": lambda jobs: jobs.placements(host="host-a"),
}


@pytest.mark.parametrize("api", ["threads", "asyncio"])
def test_leader_without_a_quorum_answers_no_read(zookeeper_cluster, fresh_namespace, pool, api):
    """The followers may have elected another leader, and granted jobs that this one has missed."""
    leader = zookeeper_cluster.leader()
    followers = [node for node in zookeeper_cluster.nodes if node is not leader]
    settings = load(
        {"namespace": fresh_namespace, "zookeeper": {"hosts": leader.hosts}, "disposable": True}
    )
    opener = Opener(partial(open_backend, settings))
    if api == "asyncio":
        opener = AsyncOpener(partial(open_backend_async, settings))
    jobs = opener.client(ttl=30.0)
    try:
        for call in CALLS.values():
            call(jobs)
        list(pool.map(lambda node: node.pause(), followers))
        results = {name: pool.submit(call, jobs) for name, call in CALLS.items()}
        errors = {name: type(result.exception()) for name, result in results.items()}
        assert errors == dict.fromkeys(CALLS, BackendUnavailable)
    finally:
        zookeeper_cluster.heal()
        try_until(lambda: jobs.status("vm"))
        jobs.__exit__(None, None, None)
