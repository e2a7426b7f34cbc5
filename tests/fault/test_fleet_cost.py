"""The cost of each operation follows what it returns, and not the number of idle guests."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

import distjob
from distjob import Client
from distjob._clients.internal import overview, run_on_shard_of
from distjob.config import load, open_backend
from distjob.history import protocol as history_ops
from distjob.placement.host import Host
from distjob.placement.twins import resolve
from distjob.protocol.sweep import periodic_sweep
from distjob.testing.tcp_proxy import Proxy
from support.fixtures.stores import settings_of
from support.fleet import GUESTS_PER_HOST, add_guests, vm_of_guest

SIZES = 30, 240
TTL = 40
PLACEMENT_BYTES = 350
"""The most that one placement adds to a listing."""
LAYOUT_CHECKS = 2
"""A listing of placements reads the stage before and afterwards, so no restore hides a claim."""
MAX_CALLS = {
    "begin and end": 2,
    "hook start": 8,
    "hook release": 9,
    "list": 2,
    "orphans": 2,
    "resources": 1,
    "ls and serve": 2,
    "background sweep": 7,  # the first makes the client the sweeper
    "name lookup": 4,  # the first two are a status, which finds that no VM of this name is busy
    "history": 4,  # its own, the common gaps, the jobs, and the requests that wait for permits
    "placements of a host": 1 + GUESTS_PER_HOST + LAYOUT_CHECKS,
    # two of them read the conflicts and their timestamp
    "sync": 3 + 2 * GUESTS_PER_HOST + LAYOUT_CHECKS,
    "release_claims": 3 + 10 * GUESTS_PER_HOST + LAYOUT_CHECKS,  # two of them list the jobs
    "placements": 1 + LAYOUT_CHECKS,
}
"""The most calls of store methods that each operation may make."""


class Cost(NamedTuple):
    calls: int
    reply_bytes: int


class Counted:
    """A store that counts the calls of the test's thread, and the size of their results."""

    def __init__(self, store: Any) -> None:
        self.guarantees = store.guarantees
        self.calls = self.size = 0
        self._store, self._thread = store, threading.current_thread()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._store, name)

        def call(*args: Any) -> Any:
            result = method(*args)
            result = list(result) if name == "scan" else result
            if threading.current_thread() is self._thread and name != "interrupt":
                self.calls += 1
                self.size += len(repr(result))
            return result

        return call


@pytest.fixture(
    params=[
        "sqlite",
        "redis",
        *(pytest.param(kind, marks=pytest.mark.third_tier) for kind in ("etcd", "zookeeper")),
    ]
)
def kind(request) -> str:
    return request.param


@pytest.fixture
def proxy(kind, request) -> Iterator[Proxy | None]:
    with ExitStack() as stack:
        server = None if kind == "sqlite" else request.getfixturevalue(f"{kind}_server")
        yield server and stack.enter_context(Proxy((server.host, server.port)))


def sync(host: Host) -> None:
    """Run ``libvirt sync`` on the first host, whose guests all run."""
    from distjob.libvirt._sync import placement

    vms = map(vm_of_guest, range(GUESTS_PER_HOST))
    domains = [SimpleNamespace(UUIDString=lambda vm=vm: vm, name=lambda vm=vm: vm) for vm in vms]
    report = placement.sync(host, SimpleNamespace(listAllDomains=lambda _: domains))
    assert report == placement.SyncReport()


def measure(settings: dict[str, Any], proxy: Proxy | None) -> dict[str, Cost]:
    """Return the cost of each operation. The bytes are those on the network, if there is one."""
    if proxy is not None:
        kind = settings["backend"]
        key = {"redis": "url", "etcd": "endpoints", "zookeeper": "hosts"}[kind]
        address = f"redis://{proxy.address}" if kind == "redis" else proxy.address
        settings = settings | {kind: {key: address}, "disposable": True}
        connected_at = proxy.reply_bytes
    store = Counted(open_backend(load(settings)))
    with Client(store, ttl=TTL) as client:
        costs = {"connect": Cost(store.calls, proxy.reply_bytes - connected_at if proxy else 0)}
        first, second = Host(client, "host-0"), Host(client, "host-1")
        operations = {
            "begin and end": lambda: client.begin(vm_of_guest(3), "modify").end(),
            "hook start": lambda: first.start("new", "new"),
            "hook release": lambda: first.release("new"),
            "list": client.list,
            "orphans": client.orphans,
            "resources": client.resources,
            "ls and serve": lambda: overview(client),
            "background sweep": lambda: run_on_shard_of(client, "a", periodic_sweep),
            "name lookup": lambda: resolve(client, "web-7", pytest.fail),
            "history": lambda: client.history(vm_of_guest(7)),
            "placements of a host": lambda: client.placements(host="host-0"),
            "sync": lambda: sync(first),
            "placements": client.placements,
            "release_claims": lambda: client.release_claims("host-1", powered_off=True),
        }
        for name, operation in operations.items():
            before = Cost(store.calls, proxy.reply_bytes if proxy else store.size)
            operation()
            after = Cost(store.calls, proxy.reply_bytes if proxy else store.size)
            costs[name] = Cost(after.calls - before.calls, after.reply_bytes - before.reply_bytes)
        for number in range(GUESTS_PER_HOST, 2 * GUESTS_PER_HOST):
            second.start(vm_of_guest(number), f"web-{number}")
    return costs


def test_costs_do_not_grow_with_the_idle_guests(
    kind, proxy, request, quick_folder, fresh_namespace, monkeypatch
) -> None:
    pytest.importorskip("libvirt")
    monkeypatch.setattr(history_ops, "HISTORIES_PER_SWEEP", 10)
    settings = settings_of(kind, request, quick_folder, fresh_namespace) | {"session": {"ttl": TTL}}
    costs = []
    with distjob.connect(settings) as busy, busy.begin_many({"a": "modify", "b": "modify"}):
        for first, last in (0, SIZES[0]), SIZES:
            with distjob.connect(settings | {"history": True}) as client:
                add_guests(client, range(first, last))
            costs.append(measure(settings, proxy))
    small, large = costs
    for name, limit in MAX_CALLS.items():
        assert max(small[name].calls, large[name].calls) <= limit, (name, costs)
    listing = large.pop("placements").reply_bytes - small["placements"].reply_bytes
    assert listing <= PLACEMENT_BYTES * (SIZES[1] - SIZES[0])
    for name, cost in large.items():  # reading 10 bytes for each further guest would exceed this
        assert cost.reply_bytes <= small[name].reply_bytes + 2000, (name, small[name], cost)
