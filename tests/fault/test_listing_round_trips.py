"""Listings read in batches: their sequential round trips do not grow with each VM."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

from distjob import aio, connect
from distjob._util.sqlitefile.file import SqliteFile
from distjob.bench.fleet import guest
from distjob.placement import rules
from distjob.serve.guests import Guests
from distjob.store import ABSENT
from distjob_etcd.client.cluster import Cluster
from distjob_redis.client.blocking import BlockingServer
from distjob_zookeeper.client.requests import Requester
from support.cli import invoke
from support.fixtures.stores import settings_of

ROUND_TRIP = {
    "sqlite": (SqliteFile, "query"),
    "redis": (BlockingServer, "send"),
    "redis-cluster": (BlockingServer, "send"),
    "etcd": (Cluster, "request"),
    "zookeeper": (Requester, "request"),
}
"""The method that sends any number of requests together, and waits for their replies."""
GUESTS = [guest(number) for number in range(500)]
pytestmark = pytest.mark.parametrize("kind", ROUND_TRIP)


@pytest.fixture
def config(kind, request, quick_folder, fresh_namespace, monkeypatch):
    settings = settings_of(kind, request, quick_folder, fresh_namespace)
    if kind == "redis-cluster":
        settings["redis"]["cluster"]["shards"] = 2
    (file := quick_folder / "distjob.yaml").write_text(json.dumps(settings))
    monkeypatch.setenv("DISTJOB_CONFIG", str(file))
    return file


@pytest.fixture
def make_busy(config):
    """Provide a function that gives guests a placement, and a job without a name."""

    def make(guests, encode=rules.encode):
        for one in guests:  # These listings read no index, so none is written.
            shard = client._router.route(one.vm)
            author = shard.state.session.id
            shard.store.commit_range(rules.PLACEMENT.range, one.vm, ABSENT, encode(one), author)
            leases.enter_context(client.begin(one.vm, "modify"))

    with connect(config) as client, ExitStack() as leases:
        yield make


def count_round_trips(kind: str, call: Callable[[], Any]) -> tuple[Any, int]:
    """Return the result of ``call``, and the number of round trips of this thread."""
    owner, name = ROUND_TRIP[kind]
    send, threads = getattr(owner, name), []

    def counted(*arguments, **options):
        threads.append(threading.current_thread())
        return send(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, counted)
        return call(), threads.count(threading.current_thread())


def names_from(*command: str) -> dict[str, str]:
    result = invoke(*command, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)["names"]


async def names_of_one_poll(config) -> dict[str, str]:
    async with aio.connect(config) as jobs:
        await (guests := Guests()).update(jobs, await jobs.list())
        return guests.names


def names_of(guests) -> dict[str, str]:
    return {one.vm: one.name for one in guests}


def test_round_trips_grow_with_the_batches_and_not_with_the_vms(kind, config, make_busy):
    def count(guests, *command: str) -> int:
        names, round_trips = count_round_trips(kind, partial(names_from, *command))
        assert names == names_of(guests)
        return round_trips

    few = GUESTS[:10]
    make_busy(few)
    few_ls, few_status = count(few, "ls"), count(few, "status", *names_of(few))
    make_busy(GUESTS[10:])
    many_ls, many_status = count(GUESTS, "ls"), count(GUESTS, "status", *names_of(GUESTS))
    # A batch has 100 values. ls reads one for each VM besides its scan, and status reads five. The
    # margin is for the requests of a connect, and for the keys of other tests in a scan of Redis.
    margin = 15
    assert 0 < many_ls <= few_ls + 5 + margin
    assert 0 < many_status <= few_status + 5 * 5 + margin
    assert asyncio.run(names_of_one_poll(config)) == names_of(GUESTS)


def test_unreadable_placement_hides_no_other_name(config, make_busy):
    broken, *others = GUESTS[:10]
    make_busy([broken], lambda _: b"garbage")
    make_busy(others)
    names = names_of(others)
    assert names_from("ls") == names_from("status", broken.vm, *names) == names
    assert asyncio.run(names_of_one_poll(config)) == names | {broken.vm: ""}


@pytest.mark.parametrize("value", [b"garbage", b""])
def test_unreadable_record_hides_no_other_status(config, make_busy, value):
    make_busy(GUESTS[:9])
    with connect(config) as client:
        shard = client._router.route("broken")
        shard.store.commit("broken", ABSENT, value, shard.state.session.id, ())
    result = invoke("status", "--literal", "--json", "broken", "idle", *names_of(GUESTS[:9]))
    vms = json.loads(result.stdout)["vms"]
    found = [(bool(vm["unreadable"]), len(vm["holders"])) for vm in vms]
    assert (result.exit_code, found) == (65, [(True, 0), (False, 0), *[(False, 1)] * 9])
