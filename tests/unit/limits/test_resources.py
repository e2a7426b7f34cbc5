"""Test `acquire` on the memory store: arguments, settings, cancellation, shards and errors."""

from __future__ import annotations

import asyncio
import gc
import logging
import pickle
import threading
from collections.abc import Iterator
from contextlib import nullcontext

import msgspec
import pytest

import distjob
from distjob import (
    BackendUnavailable,
    BadRequest,
    Client,
    ClientClosed,
    ConfigError,
    JobCancelled,
    JobTimeout,
    LeaseLost,
    NotOwner,
    OutcomeUnknown,
    QueueFull,
    RecordError,
)
from distjob._util.keys import RESOURCES, describe_key
from distjob.aio import AsyncClient
from distjob.config import load
from distjob.config.dump import as_yaml
from distjob.limits.kind import RESOURCE
from distjob.limits.rules import Terms, encode_terms
from distjob.rules.ticket import Owner, Ticket
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.leases import keep
from support.shards import Shards, async_sharded_client, sharded_client
from support.wait import until

LONG = 600.0
TIMEOUT = 60.0
KEY = RESOURCES.key_of("pool")


@pytest.fixture
def jobs(server: MemoryServer) -> Iterator[Client]:
    with Client(MemoryStore(server), controller="a", ttl=LONG, wait=LONG) as client:
        yield client


# -- arguments and settings ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("", {}, "resource name is empty"),
        (b"pool", {}, "resource name must be a str"),
        ("x" * 256, {}, "resource name .* is 256 bytes .* use a shorter name"),
        ("pool", {"limit": 0}, "resource 'pool': a limit must be an int from 1 to 1000, got 0"),
        ("pool", {"limit": 1001}, "got 1001"),
        ("pool", {"limit": 10**5000}, "got a number far out of range"),
        ("pool", {"limit": True}, "got True"),
        ("pool", {"limit": "2"}, "got '2'"),
        ("pool", {"shared": 3}, "pass a number of permits as limit="),
        ("pool", {"labels": ["a"]}, "resource 'pool': labels must be a dict"),
        ("pool", {"wait": -1}, "wait must be"),
        ("pool", {"hold": 0}, "hold must be"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_an_invalid_argument_is_named(jobs: Client, name, arguments, message) -> None:
    with pytest.raises(BadRequest, match=message):
        jobs.acquire(name, **arguments)
    assert jobs.resources() == []


def test_evict_resource_needs_a_list_of_tickets(jobs: Client) -> None:
    with pytest.raises(BadRequest, match=r"^resource 'pool': tickets must be a non-empty list"):
        jobs.evict_resource("pool", "ticket")
    assert jobs.evict_resource("pool", ["unknown"]) == []
    with jobs.acquire("pool"), pytest.raises(BadRequest, match=r"got .{60}; pass the \.ticket"):
        jobs.evict_resource("pool", jobs.resource("pool").holders)


@pytest.mark.parametrize("limits", [["a"], {"a": 0}, {1: 1}])
def test_invalid_limits_of_a_client_are_refused_and_close_the_store(server, limits) -> None:
    store = MemoryStore(server)
    with pytest.raises(BadRequest, match="limit"):
        Client(store, limits=limits)
    with pytest.raises((BackendUnavailable, ClientClosed), match="closed"):
        store.read("vm")


def test_limits_in_the_settings_apply_to_shared_requests_only(tmp_path) -> None:
    file = tmp_path / "distjob.yaml"
    file.write_text('limits: {"*/out": 2, cluster/migrations: 5}\nsqlite: {path: jobs.db}')
    with distjob.connect(file) as jobs:
        for arguments, limit in [({"shared": True}, 2), ({"limit": 7}, 2), ({"limit": 1}, 1)]:
            with jobs.acquire("host-a/out", **arguments) as lease:
                assert (lease.shared, lease.limit) == (True, limit)
        with jobs.acquire("host-a/out") as lease, jobs.acquire("other", shared=True) as other:
            assert (lease.shared, lease.limit, other.limit) == (False, None, None)
    file.write_text(as_yaml(load(file)))
    assert load(file).limits == {"*/out": 2, "cluster/migrations": 5}


def test_the_limits_setting_may_be_empty_but_not_zero() -> None:
    assert load({"backend": "memory", "limits": None}).limits == {}
    with pytest.raises(ConfigError, match=r"limits\.pool: must be a whole number from 1 to 1000"):
        load({"limits": {"pool": 0}})


@pytest.mark.parametrize("key", ["\u201c*/out\u201d", '"*/out "', "a/out\u00a0", "\"'*/out'\""])
def test_a_pattern_with_stray_characters_is_refused(tmp_path, key: str) -> None:
    file = tmp_path / "distjob.yaml"
    file.write_text(f"limits:\n  pool: 1\n  {key}: 2\n", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"yaml:3: limits\..*with straight quotes"):
        load(file)


def test_a_pattern_in_place_of_a_name_is_reported_once(jobs: Client, caplog) -> None:
    for _ in range(2):
        jobs.begin("vm", "modify", limits={"*/typed": 2, "pool": 2}).end()
    [message] = caplog.messages
    assert message.startswith("resource name '*/typed' looks like a pattern")


# -- the lease and the wait ------------------------------------------------------------------------


def test_an_ended_lease_names_its_resource(jobs: Client) -> None:
    lease = jobs.acquire("pool", limit=2)
    lease.end()
    assert repr(lease) == f"<ResourceLease shared of resource 'pool', token {lease.token}, ended>"
    with pytest.raises(NotOwner, match=r"^resource 'pool': shared .* was ended already"):
        lease.end()


def test_the_hold_limit_loses_the_lease_and_frees_the_permit(server, caplog) -> None:
    with Client(MemoryStore(server), ttl=5.0) as jobs, caplog.at_level(logging.WARNING):
        lease = keep(jobs.acquire("pool", hold=0.1))
        jobs.acquire("pool", wait=TIMEOUT).end()
        with pytest.raises(LeaseLost, match=r"^resource 'pool': .* time limit \(hold=0\.1\)"):
            lease.check()
    assert "resource 'pool': the lease of exclusive is lost" in caplog.text


def test_a_garbage_collected_lease_frees_its_permit(jobs: Client) -> None:
    def forget() -> None:
        jobs.acquire("pool")
        gc.collect()

    with pytest.warns(ResourceWarning, match="exclusive of resource 'pool'"):
        forget()
    until(lambda: jobs.resource("pool").idle)


def test_a_cancelled_writer_lets_the_readers_behind_it_start(jobs: Client, pool) -> None:
    cancel = threading.Event()
    with jobs.acquire("pool", shared=True):
        writing = pool.submit(jobs.acquire, "pool", cancel=cancel)
        until(lambda: jobs.resource("pool").waiters)
        reading = [pool.submit(jobs.acquire, "pool", shared=True) for _ in range(3)]
        until(lambda: len(jobs.resource("pool").waiters) == 4)
        cancel.set()
        with pytest.raises(JobCancelled, match=r"^resource 'pool': exclusive") as caught:
            writing.result(TIMEOUT)
        for lease in [future.result(TIMEOUT) for future in reading]:
            lease.end()
    assert (caught.value.vm, caught.value.resource) == ("pool", True)


def test_a_cancelled_task_leaves_the_queue(server: MemoryServer) -> None:
    async def main() -> None:
        async with AsyncClient(await AsyncMemoryStore.connect(server), ttl=LONG) as jobs:
            async with jobs.acquire("pool"):
                waiting = asyncio.ensure_future(jobs.acquire("pool", limit=2))
                while not (await jobs.resource("pool")).waiters:
                    await asyncio.sleep(0)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
                assert (await jobs.resource("pool")).waiters == ()
            assert await jobs.resources() == []

    asyncio.run(main())


def queue_frozen_readers(server: MemoryServer, count: int) -> None:
    """Add waiters whose client never sends the commits that would grant their permits."""
    store = MemoryStore(server)
    frozen, stored = store.open_session(LONG, "frozen"), store.read(KEY)
    record = RESOURCE.decode("pool", stored.version, stored.value)
    more, owner = encode_terms(Terms(shared=True), {}), Owner("frozen", "host", 1)
    queue = tuple(
        Ticket(id=f"t{number}", session=frozen, owner=owner, api="x", asked=0.0, more=more)
        for number in range(count)
    )
    value = RESOURCE.encode(msgspec.structs.replace(record, queue=queue))
    store.commit(KEY, stored.version, value, frozen, ())
    store.close()


@pytest.mark.second_tier
def test_one_poll_grants_the_permits_of_all_frozen_readers_ahead(server, pool) -> None:
    """With one grant for each poll, the wait would take 200 s."""
    with Client(MemoryStore(server), ttl=4.0) as jobs:
        with jobs.acquire("pool"):
            queue_frozen_readers(server, 100)
            reading = pool.submit(jobs.acquire, "pool", shared=True, wait=2 * TIMEOUT)
            until(lambda: len(jobs.resource("pool").waiters) == 101)
        with reading.result(TIMEOUT):
            assert len(jobs.resource("pool").holders) == 101


@pytest.mark.parametrize(("limit", "fits"), [(7, True), (6, False)])
def test_a_request_that_fits_behind_earlier_readers_needs_no_wait(
    server, jobs: Client, monkeypatch, limit: int, fits: bool
) -> None:
    monkeypatch.setattr("distjob.protocol.withdraw.GRANT_PERIOD", LONG)
    with jobs.acquire("pool"):
        queue_frozen_readers(server, 6)
    with nullcontext() if fits else pytest.raises(JobTimeout):
        jobs.acquire("pool", limit=limit, wait=0).end()


def test_a_timeout_can_be_pickled(jobs: Client) -> None:
    with jobs.acquire("pool"), pytest.raises(JobTimeout) as caught:
        jobs.acquire("pool", wait=0)
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (copy.vm, copy.resource, copy.blockers) == ("pool", True, caught.value.blockers)


# -- shards ----------------------------------------------------------------------------------------


def test_resources_are_spread_over_the_shards_by_name() -> None:
    shards = Shards(3)
    names = [shards.vm(number) for number in range(3)]

    async def read() -> list[tuple[str, int | None]]:
        async with async_sharded_client(shards.opens_async, limits={"*": 1}) as jobs:
            with pytest.raises(JobTimeout, match="1 of 1 permits are taken"):
                await jobs.acquire(names[2], shared=True, wait=0)
            return [(one.name, one.limit) for one in await jobs.resources()]

    with sharded_client(shards.opens, limits={"*": 2}) as jobs:
        for name in names:
            keep(jobs.acquire(name, shared=True))
        assert [[key for key, _ in server.scan()] for server in shards.servers] == [
            [RESOURCES.key_of(name)] for name in names
        ]
        assert [one.name for one in jobs.resources()] == sorted(names)
        assert asyncio.run(read()) == [(name, 2) for name in sorted(names)]


# -- errors of the store ---------------------------------------------------------------------------


class SmallStore(MemoryStore):
    """Refuses large values, with a message that calls the key a VM, as the backends do."""

    def commit(self, vm, expected, value, *arguments):
        if len(value or b"") > 1000:
            raise RecordError(f"VM {vm!r}: the value is too large", too_large=True)
        return super().commit(vm, expected, value, *arguments)


def test_a_request_for_which_the_store_has_no_room_is_refused(server: MemoryServer) -> None:
    labels = {"note": "x" * 255}
    with Client(SmallStore(server)) as jobs, jobs.acquire("pool", shared=True, labels=labels):
        with pytest.raises(QueueFull, match=r"^resource 'pool': .* no room beside 1 holders"):
            jobs.acquire("pool", shared=True, labels=labels | {"more": "x" * 255})
        assert len(jobs.resource("pool").holders) == 1


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (RecordError, RecordError),
        (lambda text: BackendUnavailable(text, unanswered=True), OutcomeUnknown),
    ],
)
def test_the_message_of_a_backend_names_the_resource_instead_of_its_key(
    server: MemoryServer, fault, error
) -> None:
    class FailingStore(MemoryStore):
        def commit(self, vm, *_):
            raise fault(f"{describe_key(vm)}: it failed")

    with Client(FailingStore(server)) as jobs, pytest.raises(error) as caught:
        jobs.acquire("pool", wait=0)
    assert "resource 'pool': it failed" in str(caught.value)
    assert KEY not in str(caught.value)
