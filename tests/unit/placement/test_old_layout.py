"""A client converts an old layout that has nothing to move, and refuses any other."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress

import pytest

from distjob import BackendUnavailable, Client, ConfigError
from distjob._clients.internal import run_on_shard_of
from distjob.aio import AsyncClient
from distjob.config import load
from distjob.history import protocol as history
from distjob.hypervisor.outage import ask
from distjob.hypervisor.settings import HostSettings
from distjob.placement.conflicts import find_conflicts
from distjob.placement.host import Host
from distjob.placement.names import find_named, placed_names
from distjob.protocol import retry
from distjob.ranges import Stage
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.old_layout import WithoutRanges, migrate
from support.shards import Shards, sharded_client
from support.store_requests import before_request, intercepted, raises
from support.wait import until

READS = {
    "placement": lambda client: client.placement("vm").hosts,
    "placements": lambda client: client.placements(),
    "of host": lambda client: client.placements(host="a"),
    "name": lambda client: run_on_shard_of(client, "vm", lambda s: find_named(s, ["web"])).placed[
        "web"
    ],
    "names": lambda client: run_on_shard_of(client, "vm", lambda s: placed_names(s, ["vm"]))["vm"],
}


def claim(server: MemoryServer) -> None:
    with Client(WithoutRanges(MemoryStore(server))) as old:
        Host(old, "a").start("vm", "web")


def restore(server: MemoryServer) -> None:
    """Restore a backup with the old layout and one claim. No client is told."""
    backup = MemoryServer()
    claim(backup)
    server.stage, server._values = Stage.RESERVED_NAMES, backup._values
    server._version += backup._version
    server._ranges.clear()
    server._sessions.clear()


def refused():
    return pytest.raises(ConfigError, match="run 'distjob migrate'")


@pytest.mark.parametrize("stage", [Stage.RESERVED_NAMES, Stage.MOVING])
def test_namespace_with_only_jobs_opens_without_any_step(server, stage):
    server.stage = stage
    with Client(WithoutRanges(MemoryStore(server))) as old:
        old.begin_async("vm", "backup").detach()
    with Client(MemoryStore(server)) as client:
        client.adopt("vm", "backup").end()
    assert server.stage is Stage.RANGES


@pytest.mark.parametrize("stage", [Stage.RESERVED_NAMES, Stage.MOVING])
@pytest.mark.parametrize("value", ["placement", "history"])
def test_value_to_move_is_refused_and_nothing_changes(server, stage, value):
    server.stage = stage
    with Client(WithoutRanges(MemoryStore(server)), history=True) as old:
        Host(old, "a").start("vm", "web") if value == "placement" else old.begin(
            "vm", "modify"
        ).end()
    before = server.scan()
    with refused():
        Client(MemoryStore(server))
    assert (server.stage, server.scan(), server._sessions) == (stage, before, {})


def test_claim_just_before_the_first_step_prevents_the_second(server, monkeypatch):
    server.stage, store = Stage.RESERVED_NAMES, MemoryStore(server)
    advance = store.advance_stage
    monkeypatch.setattr(store, "advance_stage", lambda stage: claim(server) or advance(stage))
    with refused():
        Client(store)
    assert server.stage is Stage.MOVING


def test_failed_conversion_is_no_outage(server, monkeypatch):
    monkeypatch.setattr(retry, "RETRY_PERIOD", 0.0)
    server.stage, store = Stage.RESERVED_NAMES, MemoryStore(server)
    monkeypatch.setattr(store, "scan", raises(BackendUnavailable("timed out")))
    with refused() as caught:
        Client(store)
    assert "timed out" in str(caught.value)


def test_job_with_a_live_owner_prevents_the_conversion(server):
    server.stage = Stage.RESERVED_NAMES
    old = Client(WithoutRanges(MemoryStore(server)), controller="old")
    with old, old.acquire("pool"), refused() as caught:
        Client(MemoryStore(server))
    assert ("jobs of 'old'" in str(caught.value), server.stage) == (True, Stage.RESERVED_NAMES)


def test_job_of_a_client_that_has_just_converted_the_namespace_is_no_obstacle(server, monkeypatch):
    def convert_and_scan():
        monkeypatch.undo()
        stack.enter_context(stack.enter_context(Client(MemoryStore(server))).begin("vm", "modify"))
        return store.scan()

    server.stage, store = Stage.RESERVED_NAMES, MemoryStore(server)
    monkeypatch.setattr(store, "scan", convert_and_scan)
    with ExitStack() as stack, Client(store) as client:
        assert client.try_begin("vm", "modify") is None


def test_full_store_with_the_old_layout_is_refused(server, monkeypatch):
    restore(server)
    store = MemoryStore(server)
    monkeypatch.setattr(store, "open_session", raises(BackendUnavailable("full", full=True)))
    with refused():
        Client(store)


@pytest.mark.parametrize(
    "call",
    [
        *READS.values(),
        lambda client: run_on_shard_of(client, "vm", find_conflicts),
        lambda client: Host(client, "b").start("vm", "web"),
        lambda client: Host(client, "a").release("vm"),
        lambda client: client.history("vm"),
        lambda client: client.begin("vm", "modify", wait=600),
    ],
)
def test_first_call_after_a_restore_is_refused(server, client, call):
    restore(server)
    with refused():
        call(client)


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@pytest.mark.parametrize("number", range(4))
@pytest.mark.parametrize("event", ["restore", "migration"])
def test_event_between_any_two_requests_hides_no_claim(server, client, read, number, event):
    Host(client, "a").start("vm", "web")
    if event == "migration":
        restore(server)
    act = (lambda: restore(server)) if event == "restore" else lambda: migrate(MemoryStore(server))
    with before_request(client, act, number=number), suppress(ConfigError):
        assert read(client)


def test_refused_client_loses_its_job_and_resumes_after_the_migration(server, caplog):
    def works() -> bool:
        with suppress(ConfigError):
            return client.placement("vm").hosts == ("a",)
        return False

    with Client(MemoryStore(server), ttl=3) as client:
        lease = client.begin("held", "modify")
        restore(server)
        assert (works(), lease.lost) == (False, True)
        with refused():
            client.history("vm")
        until(lambda: "opening a session" in caplog.text)
        migrate(MemoryStore(server))
        until(works)
        client.begin("held", "modify").end()
    assert caplog.text.count("opening a session") == 1


def test_closing_client_writes_no_history_that_would_replace_a_restored_one(server, monkeypatch):
    monkeypatch.setattr(history, "WRITE_DELAY", 600.0)
    with Client(MemoryStore(server), history=True) as client:
        client.begin("vm", "modify").end()
        restore(server)
    assert not any(server._ranges.values())


def test_listing_is_refused_if_one_shard_has_the_old_layout():
    shards = Shards(3)
    restore(shards.servers[-1])
    with sharded_client(shards.opens) as client:
        for listing in (client.placements, client.list):
            with refused():
                listing()


def test_job_and_lookup_of_a_claim_do_not_read_the_stage(client):
    Host(client, "a").start("vm", "web")
    requests = []
    with intercepted(client, lambda send, name, *_: requests.append(name) or send()):
        client.begin("vm", "modify").end()
        client.placement("vm")
    assert requests == ["commit", "commit", "read_range"]


@pytest.mark.second_tier
def test_dashboard_shows_the_refusal_and_recovers(server, monkeypatch):
    poller = pytest.importorskip("distjob.serve.poller")

    async def connect(_settings):
        return AsyncClient(AsyncMemoryStore(server), ttl=1)

    async def poll_until(is_reached):
        while not is_reached():
            assert not polling.done(), polling.exception()
            await asyncio.sleep(0.01)

    async def main():
        nonlocal polling
        dashboard = poller.Poller(load({"backend": "memory"}), 0.01)
        polling = asyncio.create_task(dashboard.run())
        with dashboard.count_stream():
            await poll_until(lambda: dashboard.ready)
            await asyncio.to_thread(restore, server)
            await poll_until(lambda: "distjob migrate" in dashboard.snapshot.error)
            await asyncio.to_thread(migrate, MemoryStore(server))
            await poll_until(lambda: dashboard.ready)
        polling.cancel()
        await asyncio.wait([polling])

    polling = None
    monkeypatch.setattr(poller, "connect", connect)
    asyncio.run(main())


@pytest.mark.parametrize("error", ["at connect", "after a restore"])
def test_refusal_is_no_outage_for_a_host_that_starts_guests_unchecked(server, client, error):
    restore(server)
    settings = HostSettings({"DISTJOB_HOOK_NO_STORE": "allow"})
    connect = (lambda: Client(MemoryStore(server))) if error == "at connect" else lambda: client
    with refused():
        ask(settings, connect, "vm", lambda jobs: Host(jobs, "b").start("vm", "web"))
