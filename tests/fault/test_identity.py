"""Test the identity of a namespace on every real store, with the blocking and asyncio APIs.

The *identity* is a UUID in the store, by which a client detects data loss or a different server.
The setting ``store_id`` *pins* it: the client accepts no other. An unpinned client refuses a new
identity for the ``ttl`` of its `Identity` object (the second argument), and then accepts it.
"""

import json
import uuid
from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import Mock

import pytest
from redis import RedisCluster

import distjob
from distjob._util import clock
from distjob.backend.identity import Identity, RequiredIdentity, WrongStore
from distjob.backend.runtime import run_sync
from distjob.cli import init as init_command
from distjob.cli.demo.controller import demo_settings
from distjob.config import load, open_backend, open_backend_async
from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import Void
from distjob.testing.contract import committed, try_until
from distjob.testing.sync_adapter import OnLoop
from distjob.testing.tcp_proxy import Proxy
from support.backends.redis import connection_of, create_unmigrated, raw_client
from support.cli import invoke, process
from support.fixtures.stores import plain_settings_of
from support.namespaces import erase
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

TTL = 10.0
OTHER_ID = "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10"
KINDS = ["sqlite", "redis", "redis-sentinel", "redis-cluster", "etcd", "zookeeper"]
on_servers = pytest.mark.parametrize("site", KINDS[1:], indirect=True)


class Site:
    """One namespace on one kind of store."""

    def __init__(self, kind, request, folder, namespace, cleanup):
        self.kind, self.namespace, self.folder = kind, namespace, folder
        self.settings = plain_settings_of(kind, request, folder, namespace)
        self.server = request.getfixturevalue
        self.cleanup = cleanup

    def open(self, api="blocking", identity=None, **settings):
        arguments = load(self.settings | settings), 0, identity  # shard 0
        if api == "asyncio":
            store = OnLoop(partial(open_backend_async, *arguments))
        else:
            store = open_backend(*arguments)
        self.cleanup.callback(store.close)
        return store

    def command(self, *args, **settings):
        file = self.folder / "distjob.yaml"
        file.write_text(json.dumps(self.settings | settings))
        return invoke(*args, "--config", file)

    def init(self, *args, **settings):
        result = self.command("init", *args, **settings)
        assert result.exit_code == 0, result.output
        return result.stdout.strip()

    def erase(self, key=""):
        erase(self.kind, self.server, self.folder, self.namespace, key)


@pytest.fixture(params=KINDS)
def site(request, tmp_path, fresh_namespace):
    with ExitStack() as cleanup:
        yield Site(request.param, request, tmp_path, fresh_namespace, cleanup)


@pytest.fixture(params=["blocking", "asyncio"])
def api(request):
    return request.param


@pytest.fixture(autouse=True)
def init_sleeps(monkeypatch):
    """Skip the sleeps of `distjob init`, and return a list that records their seconds.

    Before it restores or replaces an identity, the command sleeps until earlier leases expire.
    """
    slept = []
    monkeypatch.setattr(init_command, "sleep", slept.append)
    return slept


def test_init_prints_the_identity_that_doctor_shows(site, init_sleeps):
    store_id = site.init()
    assert uuid.UUID(store_id).version == 4
    assert site.init() == site.init(store_id=store_id) == store_id
    assert init_sleeps == ([] if site.kind == "sqlite" else [TTL])
    assert site.init(namespace=f"{site.namespace}-2") != store_id
    assert f"identity {store_id}, not pinned" in site.command("doctor").stdout
    assert f"identity {store_id}, pinned" in site.command("doctor", store_id=store_id).stdout


@on_servers
def test_only_init_creates_a_namespace(site, api):
    for command in "ls", "doctor", "migrate", "sweep":
        refused = site.command(command)
        assert (refused.exit_code, "run 'distjob init" in refused.output) == (78, True), command
    with pytest.raises(ConfigError, match=r"has no identity.*run 'distjob init"):
        site.open(api)
    site.init()
    committed(store := site.open(api), "vm", b"x", store.open_session(TTL, "me"))


@on_servers
def test_interrupted_init_creates_no_namespace(site, monkeypatch):
    monkeypatch.setattr(init_command, "sleep", Mock(side_effect=KeyboardInterrupt))
    assert site.command("init").exit_code != 0
    with pytest.raises(ConfigError, match="has no identity"):
        site.open()


@on_servers
@pytest.mark.parametrize("pinned", [{}, {"store_id": OTHER_ID}], ids=["unpinned", "pinned"])
def test_doctor_checks_a_server_before_init(site, pinned):
    *checks, last = json.loads(site.command("doctor", "--json", **pinned).stdout)["findings"]
    assert (last["level"], "has no identity" in last["what"]) == ("danger", True)
    site.init(**pinned)
    later = json.loads(site.command("doctor", "--json", **pinned).stdout)["findings"]
    version = {"redis": "Redis at", "etcd": "etcd at", "zookeeper": "ZooKeeper at"}
    for findings in checks, later:
        assert any(version[site.settings["backend"]] in one["what"] for one in findings)


@on_servers
def test_disposable_namespace_needs_no_init_and_gets_a_warning(site, api):
    site.open(api, disposable=True).open_session(TTL, "me")
    assert "WARNING the store is disposable" in site.command("doctor", disposable=True).stdout
    assert "disposable" not in site.command("doctor").stdout


@on_servers
def test_connected_client_does_not_reopen_an_emptied_store(site, api):
    site.init()
    store = site.open(api, RequiredIdentity(site.namespace, ttl=0.0))  # its pause ends at once
    session = store.open_session(TTL, "me")
    site.erase()
    assert not store.keep_alive(session)
    for _ in range(3):
        with pytest.raises(BackendUnavailable, match="has no identity"):
            store.open_session(TTL, "me")
        with suppress(BackendUnavailable):
            store.read_stage()  # this restores the format, which must not pass for an old layout
    with pytest.raises(ConfigError, match="has no identity"):
        site.open(api)
    site.init()
    committed(store, "vm", b"x", try_until(lambda: store.open_session(TTL, "me")))


@pytest.mark.parametrize("site", ["redis-cluster"], indirect=True)
@pytest.mark.parametrize("is_migrated", [True, False])
def test_emptied_shard_is_refused_while_the_others_work(site, is_migrated):
    if not is_migrated:
        with RedisCluster(*site.server("redis_cluster").startup[0]) as admin:
            create_unmigrated(admin, site.namespace, load(site.settings).section.cluster.shards)
    store_id, settings = site.init(), load(site.settings)
    for node in site.server("redis_cluster").primaries():
        with raw_client(node) as admin:
            for key in admin.keys(f"distjob:{{{site.namespace}:1}}*"):
                admin.delete(key)
    for _ in range(2):
        open_backend(settings, 0).close()
        with pytest.raises(ConfigError, match="has no identity"):
            open_backend(settings, 1)
    assert site.init() == store_id
    open_backend(settings, 1).close()


@pytest.mark.parametrize("site", ["redis"], indirect=True)
def test_init_refuses_a_redis_without_the_append_only_file(site, init_sleeps):
    server = second_server(site)
    site.settings |= section_for("redis", server.address)
    for options in (), ("--force",):
        refused = site.command("init", *options, store_id=OTHER_ID)
        assert (refused.exit_code, "init --no-aof" in refused.stderr) == (78, True)
    with raw_client(server) as admin:
        assert (admin.keys(), init_sleeps) == ([], [])
    store_id = site.init("--no-aof")
    refused = site.command("init", "--no-aof", store_id=OTHER_ID)
    assert (refused.exit_code, f"has the identity {store_id}" in refused.stderr) == (78, True)


@pytest.mark.parametrize("site", ["redis"], indirect=True)
@pytest.mark.parametrize("part", ["connect", pytest.param("all", marks=pytest.mark.third_tier)])
def test_demo_works_before_init_and_does_not_create_the_namespace(site, part):
    (file := site.folder / "distjob.yaml").write_text(json.dumps(site.settings))
    if part == "connect":
        open_backend(demo_settings(file, "demo", TTL)).close()
    else:
        assert process("demo", "--config", file, capture_output=True).returncode == 0
    with pytest.raises(ConfigError, match="has no identity"):
        site.open()


def test_pinned_identity_must_match(site, api):
    store_id = site.init()
    site.open(api, store_id=store_id).open_session(TTL, "me")
    with pytest.raises(
        ConfigError, match=f"has the identity {store_id}, but store_id is {OTHER_ID}"
    ):
        site.open(api, store_id=OTHER_ID)


def test_pinned_client_creates_no_namespace(site, api):
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"has no identity, but store_id.*distjob init"):
            site.open(api, store_id=OTHER_ID)
    assert not list(site.folder.glob("jobs.db*"))


def test_pinned_client_stops_after_data_loss_until_init(site, api, init_sleeps):
    store_id = site.init()
    init_sleeps.clear()
    store = site.open(api, Identity(site.namespace, 0.0, store_id))
    session = store.open_session(TTL, "me")
    site.erase()
    assert not store.keep_alive(session)
    for _ in range(2):
        with pytest.raises(BackendUnavailable, match="has no identity"):
            store.open_session(TTL, "me")
    assert site.init(store_id=store_id) == store_id
    assert init_sleeps == [TTL]
    committed(store, "vm", b"x", store.open_session(TTL, "me"))


def test_init_replaces_another_identity_only_by_force(site, init_sleeps):
    store_id = site.init()
    init_sleeps.clear()
    refused = site.command("init", store_id=OTHER_ID)
    # 78 is EX_CONFIG, the exit code for a configuration error.
    assert (refused.exit_code, init_sleeps, site.init()) == (78, [], store_id)
    assert site.init("--force", store_id=OTHER_ID) == site.init() == OTHER_ID
    assert init_sleeps == [TTL]
    with distjob.connect(site.settings | {"store_id": OTHER_ID}) as client:
        assert client.list() == []  # would fail if any shard still had the old identity


@pytest.mark.parametrize("recreated", [False, True], ids=["empty", "recreated by another client"])
def test_unpinned_client_pauses_for_a_ttl_after_data_loss(site, api, recreated):
    identity = Identity(site.namespace, ttl=0.5)
    store = site.open(api, identity)
    old, session = identity.value, store.open_session(TTL, "me")
    last = committed(store, "vm", b"x", session)
    site.erase()
    if recreated:
        site.init()
    start = clock.monotonic()
    with pytest.raises(BackendUnavailable, match=f"but had {old}"):
        store.open_session(TTL, "me")
    session = try_until(lambda: store.open_session(TTL, "me"))
    assert clock.monotonic() - start >= 0.5
    assert old != identity.value == site.init()
    assert committed(store, "vm", b"x", session) > last


def test_namespace_without_identity_gets_one_and_keeps_its_jobs(site):
    site.init()
    with distjob.connect(site.settings) as old, old.begin("vm", "modify") as lease:
        site.erase("identity")
        with distjob.connect(site.settings | {"store_id": site.init()}) as new:
            assert new.try_begin("vm", "modify") is None
            assert new.status("vm").holders[0].token == lease.token


# -- one address, two servers ---------------------------------------------------------------------


def section_for(kind, address):
    """Return the backend's section of the settings for a server at ``address``."""
    section = {"url": f"redis://{address}"} if kind == "redis" else {"endpoints": [address]}
    return {kind: {"hosts": address} if kind == "zookeeper" else section}


def second_server(site):
    if site.kind != "redis":
        return site.server(f"spawn_{site.kind}")()
    server = redis_process(process_plan("redis"), site.folder)
    site.cleanup.callback(server.kill)
    server.wait_until_ready()
    return server


def unavailable_message(call):
    """Return the message of the `BackendUnavailable` that ``call`` must raise."""
    with pytest.raises(BackendUnavailable) as caught:
        call()
    return str(caught.value)


@pytest.mark.parametrize("site", ["redis", "etcd", "zookeeper"], indirect=True)
def test_new_connection_to_another_server_is_refused(site, api):
    """The other server would report every VM as idle and every session as ended."""
    first, second = site.server(f"{site.kind}_server"), second_server(site)
    site.init()
    holder = site.open().open_session(TTL, "holder")
    other_id = site.init("--no-aof", **section_for(site.kind, second.address))
    with Proxy((first.host, first.port)) as proxy:
        store = site.open(
            api, Identity(site.namespace, 3600.0), **section_for(site.kind, proxy.address)
        )
        proxy._target = second.host, second.port
        proxy.cut()
        if site.kind == "zookeeper":
            # The second server rejects a kazoo client that has seen a later transaction id than its
            # own. Retry with a short TTL until the backend has replaced that client.
            until(
                lambda: "identity" in unavailable_message(lambda: store.open_session(0.2, "me")), 60
            )
        for call in (
            lambda: store.open_session(TTL, "me"),
            lambda: store.read("vm"),
            lambda: store.remaining([holder]),
            lambda: list(store.scan()),
        ):
            until(lambda call=call: f"has the identity {other_id}" in unavailable_message(call), 60)
        store.close()


@pytest.mark.parametrize("site", ["redis"], indirect=True)
def test_holder_loses_its_session_when_it_reaches_an_empty_server(site, api):
    first, second = site.server("redis_server"), second_server(site)
    site.init()
    with Proxy((first.host, first.port)) as proxy:
        store = site.open(api, **section_for("redis", proxy.address))
        session = store.open_session(TTL, "me")
        proxy._target = second.host, second.port
        proxy.cut()
        renewal = try_until(lambda: store.keep_alive(session))
        assert isinstance(renewal, Void)  # the session was invalidated before its expiry
        assert "has no identity" in renewal.why
        store.close()
    with raw_client(second) as admin:
        assert admin.keys() == []


@pytest.mark.parametrize("site", ["redis"], indirect=True)
def test_client_stays_with_its_server_while_renewals_succeed(site):
    first, second = site.server("redis_server"), second_server(site)
    site.init("--no-aof", **section_for("redis", second.address))
    identity = Identity(site.namespace, ttl=0.0)
    with Proxy((first.host, first.port)) as proxy:
        store = site.open("blocking", identity, **section_for("redis", proxy.address))
        session = store.open_session(60.0, "me")
        proxy._target = second.host, second.port
        # With a ttl of 0, only the first attempt is refused, unless a renewal restarts the wait.
        for _ in range(2):
            with pytest.raises(WrongStore):
                run_sync(
                    connection_of(store).router.open_connection()
                )  # `run_sync` runs the coroutine
            assert store.keep_alive(session)
        store.close()
