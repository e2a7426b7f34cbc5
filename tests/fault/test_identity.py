"""Test the identity of a namespace on every real store, with the blocking and asyncio APIs.

The *identity* is a UUID in the store, by which a client detects data loss or a different server.
The setting ``store_id`` *pins* it: the client accepts no other. An unpinned client refuses a new
identity for the ``ttl`` of its `Identity` object (the second argument), and then accepts it.
"""

import json
import re
import socket
import sqlite3
import uuid
from contextlib import ExitStack, closing
from functools import partial

import pytest
from kazoo.client import KazooClient

import distjob
from distjob._util import clock
from distjob.backend.identity import Identity, WrongStore
from distjob.backend.runtime import run_sync
from distjob.cli import init as init_command
from distjob.config import load, open_backend, open_backend_async
from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import Void
from distjob.testing.contract import committed, try_until
from distjob.testing.sync_adapter import OnLoop
from distjob.testing.tcp_proxy import Proxy
from support.backends.redis import connection_of, raw_client
from support.cli import invoke
from support.fixtures.stores import settings_of
from support.names import NAME, FakeResolver
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

TTL = 10.0
OTHER_ID = "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10"
KINDS = ["sqlite", "redis", "redis-sentinel", "redis-cluster", "etcd", "zookeeper"]


class Site:
    """One namespace on one kind of store."""

    def __init__(self, kind, request, folder, namespace, cleanup):
        self.kind, self.namespace, self.folder = kind, namespace, folder
        self.settings = settings_of(kind, request, folder, namespace)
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
        """Delete the namespace, or only one of its keys, without closing any connection."""
        if self.kind == "sqlite":
            with closing(sqlite3.connect(self.folder / "jobs.db")) as sql, sql:
                for table in [key] if key else ["identity", "session", "record"]:
                    sql.execute(f"DELETE FROM {table}")
        elif self.kind == "etcd":
            self.server("etcd_server").cli("del", "--prefix", f"distjob/{self.namespace}/{key}")
        elif self.kind == "zookeeper":
            with closing(KazooClient(self.server("zookeeper_server").hosts)) as admin:
                admin.start(60)
                admin.delete(f"/distjob/{self.namespace}/{key}".rstrip("/"), recursive=True)
                admin.stop()
        else:
            for node in self._redis_primaries():
                with raw_client(node) as admin:
                    for name in admin.keys(f"distjob:{{{self.namespace}[:}}]*{key}"):
                        admin.delete(name)

    def _redis_primaries(self):
        if self.kind == "redis-cluster":
            return self.server("redis_cluster").primaries()
        if self.kind == "redis-sentinel":
            return [self.server("redis_sentinel").primary()]
        return [self.server("redis_server")]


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
    assert site.init(namespace=f"{site.namespace}-2") != store_id
    assert init_sleeps == []
    assert f"identity {store_id}, not pinned" in site.command("doctor").stdout
    assert f"identity {store_id}, pinned" in site.command("doctor", store_id=store_id).stdout


@pytest.mark.parametrize("site", ["redis", "etcd", "zookeeper"], indirect=True)
def test_doctor_warns_of_a_missing_store_id_unless_the_store_is_local(site, monkeypatch):
    def identity_finding(**settings):
        report = json.loads(site.command("doctor", "--json", **settings).stdout)
        [finding] = [one for one in report["findings"] if one["what"].startswith("identity")]
        return finding

    store_id = site.init()
    assert identity_finding()["level"] == "ok"

    # The server gets a name that does not show that it runs on this host.
    section, resolver = json.dumps(site.settings[site.kind]), FakeResolver()
    [(host, port)] = re.findall(r"(127\.0\.0\.1|localhost):(\d+)", section)
    resolver.addresses = [("127.0.0.1", int(port))]
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    site.settings[site.kind] = json.loads(section.replace(host, NAME))

    finding = identity_finding()
    assert finding["level"] == "warning"
    assert f"add 'store_id: {store_id}'" in finding["advice"]
    assert identity_finding(store_id=store_id)["level"] == "ok"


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
    """An earlier release wrote no identity."""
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
    holder = site.open().open_session(TTL, "holder")
    other_id = site.init(**section_for(site.kind, second.address))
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
    site.init(**section_for("redis", second.address))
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
