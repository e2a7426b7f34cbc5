"""``connect(settings, client=...)`` on real servers, in both APIs, with the manual's examples.

pyetcd is a fork of etcd3 for current protobuf. tests/contract/with_etcd3.py tests the original.
tests/unit/config/test_own_client.py has the refusals that need no server.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import re
import socket
import ssl
from contextlib import closing
from functools import partial
from pathlib import Path

import grpc
import pytest
import redis
import redis.asyncio
from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL
from redis.auth.token import SimpleToken
from redis.credentials import UsernamePasswordCredentialProvider

import distjob
import distjob.aio
from distjob import ConfigError, DistjobError
from support import leaks
from support.backends.redis import StreamingProvider
from support.backends.redis_tls import OwnServer
from support.fixtures.stores import create_namespace
from support.servers import free_port
from support.wait import until

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "backends.md"
SECRET = "own-s3cret"


class Api:
    """One of the two APIs, with the client libraries that belong to it."""

    def __init__(self, runner, *, on_loop):
        self._runner = runner
        self.distjob = distjob.aio if on_loop else distjob
        self.redis = redis.asyncio if on_loop else redis
        self.grpc = grpc.aio if on_loop else grpc

    def call(self, function, *args, **kwargs):
        async def call():
            result = function(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        return function(*args, **kwargs) if self.distjob is distjob else self._runner.run(call())

    def close(self, client):
        self.call(getattr(client, "aclose", client.close))

    def connect(self, client, source="distjob.yaml"):
        return self.call(self.distjob.connect, source, client=client)

    def example(self, name, *args):
        """Call a function of the manual's example."""
        [code] = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
        exec(compile(code, str(PAGE), "exec"), names := {})
        names.update(distjob=self.distjob, redis=self.redis)
        return self.call(names[name], *args)

    def check_excluded(self, jobs):
        """Check that ``jobs`` and a controller with only the file exclude each other. Close it."""
        try:
            with distjob.connect("distjob.yaml") as other:
                with other.begin("vm", "modify"):
                    assert self.call(jobs.try_begin, "vm", "modify") is None
                lease = self.call(jobs.begin, "vm", "modify")
                assert other.try_begin("vm", "modify") is None
                self.call(lease.end)
        finally:
            self.close(jobs)


@pytest.fixture(params=["threads", "asyncio"])
def api(request):
    with asyncio.Runner() as runner:
        yield Api(runner, on_loop=request.param == "asyncio")


@pytest.fixture
def settings(fresh_namespace):
    def settings(backend, **section):
        common = {"namespace": fresh_namespace, "session": {"ttl": 20}, "disposable": True}
        return {**common, backend: {"timeout": 15, **section}, "disposable": True}

    return settings


@pytest.fixture
def write(settings, tmp_path, monkeypatch):
    """Return a function that writes distjob.yaml in the current directory."""
    monkeypatch.chdir(tmp_path)
    return lambda *args, **keys: Path("distjob.yaml").write_text(
        json.dumps(settings(*args, **keys))
    )


# -- Redis ----------------------------------------------------------------------------------------


@pytest.fixture
def admin(redis_server, write):
    """Select database 3 in the file, create the user "app", and return a client."""
    write("redis", url=f"redis://{redis_server.address}/3")
    with redis.Redis.from_url(redis_server.url, protocol=2) as client:
        client.execute_command("ACL", "SETUSER", "app", "on", f">{SECRET}", "~*", "&*", "+@all")
        yield client
        client.acl_deluser("app")


def seen(admin, field):
    return {client[field] for client in admin.client_list()}


def test_redis_examples_use_the_arguments_and_share_jobs(api, admin, redis_server):
    jobs = api.example("with_redis", create_namespace(f"redis://{redis_server.address}/3"))
    assert "api" in seen(admin, "name")
    api.check_excluded(jobs)
    jobs = api.example("with_redis_factory", "app", SECRET)
    assert "app" in seen(admin, "user")
    api.check_excluded(jobs)


@pytest.mark.second_tier
def test_client_with_resp3_does_not_log_the_secret_of_wake_ups(api, admin, fresh_namespace, caplog):
    caplog.set_level(logging.DEBUG)
    admin.select(3)
    with distjob.connect("distjob.yaml") as other:
        jobs = api.connect(api.redis.Redis(protocol=3))
        try:
            backup = api.call(jobs.begin_async, "vm", "backup")
            other.abort("vm")
            assert api.call(backup.wait_abort, 60)
            secrets = [
                admin.get(key).split(b":")[1].decode()
                for key in admin.scan_iter(f"*{fresh_namespace}*:session:*")
            ]
            api.call(backup.end)
        finally:
            api.close(jobs)
    assert secrets
    assert not [secret for secret in secrets if secret in caplog.text]


APPLIED = [
    {"username": "app", "password": SECRET},
    {"credential_provider": UsernamePasswordCredentialProvider("app", SECRET)},
    {"socket_keepalive": True},
    {"client_name": "api"},
    {"db": 3},
]
ONLY_IN_A_PARTIAL = [
    {"socket_timeout": 17},
    {"socket_connect_timeout": 18},
    {"socket_keepalive": False},
    {"socket_keepalive_options": {socket.TCP_KEEPIDLE: 77}},
]
ACCEPTED = [
    {"protocol": 3},
    {"db": 1},
    {"db": 0},
    {"password": None},
    {"socket_timeout": None},
    {"ssl": False},
    {"ssl_cert_reqs": "required"},
    {"decode_responses": True},
    {"encoding": "utf-16"},
    {"encoding_errors": "replace"},
    {"health_check_interval": 30},
    {"max_connections": 1},
    {"retry_on_error": None},
]


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize("arguments", APPLIED + ONLY_IN_A_PARTIAL + ACCEPTED, ids="+".join)
@pytest.mark.parametrize("form", ["client", "factory"])
def test_ordinary_redis_argument_works(api, redis_server, arguments, form):
    connections = []

    def record(connection):
        connections.append({name: getattr(connection, name, None) for name in arguments})
        return connection.on_connect()

    async def record_async(connection):
        await record(connection)

    on_connect = record if api.redis is redis else record_async
    factory = partial(api.redis.Redis, redis_connect_func=on_connect, **arguments)
    client = (
        factory if form == "factory" else factory(host=redis_server.host, port=redis_server.port)
    )
    api.check_excluded(api.connect(client))
    if arguments in APPLIED:
        assert connections[0] == arguments
    if arguments in ONLY_IN_A_PARTIAL:
        assert (connections[0] == arguments) == (form == "factory")


@pytest.mark.second_tier
@pytest.mark.parametrize("database", ["", "/2"])
def test_job_stays_held_when_the_clients_database_is_cleared(api, write, tmp_path, database):
    with closing(OwnServer(tmp_path)) as own:
        own.start()
        write("redis", url=f"redis://{own.server.address}{database}")
        cache = api.redis.Redis.from_url(f"redis://{own.server.address}/1")
        jobs = api.connect(cache)
        lease = api.call(jobs.begin, "vm", "modify")
        api.call(cache.flushdb)
        with distjob.connect("distjob.yaml") as other:
            assert other.try_begin("vm", "modify") is None
        api.call(lease.end)
        api.close(jobs)
        api.close(cache)


@pytest.mark.second_tier
def test_reply_may_take_longer_than_the_timeout_of_the_client(api, write, tmp_path):
    def slow_handshake(connection):
        connection.on_connect()
        connection.send_command("BLPOP", "empty", 0.05)
        connection.read_response()

    async def slow_handshake_async(connection):
        await connection.on_connect()
        await connection.send_command("BLPOP", "empty", 0.05)
        await connection.read_response()

    with closing(OwnServer(tmp_path)) as server:
        write("redis", url=(url := server.start()))
        handshake = slow_handshake if api.redis is redis else slow_handshake_async
        client = api.redis.from_url(url, socket_timeout=0.01, redis_connect_func=handshake)
        api.check_excluded(api.connect(client))


@pytest.mark.usefixtures("admin")
def test_class_or_function_goes_with_the_file_of_the_environment(api, monkeypatch):
    monkeypatch.setenv("DISTJOB_CONFIG", "distjob.yaml")
    for factory in api.redis.Redis, lambda: api.redis.Redis(client_name="api"):
        api.check_excluded(api.connect(factory, None))


def test_redis_client_keeps_its_connection_and_both_get_new_tokens(api, admin, redis_server):
    provider = StreamingProvider()
    client = api.redis.Redis(
        host=redis_server.host, port=redis_server.port, credential_provider=provider
    )
    connection_id = api.call(client.client_id)
    jobs = api.connect(client)
    provider.get_credentials = lambda: ("app", SECRET)
    api.call(provider.send_token, SimpleToken(SECRET, -1, 0, {"oid": "app"}))

    def both_use_the_token():
        api.call(jobs.status, "vm")  # the new login follows a command
        return {one["db"] for one in admin.client_list() if one["user"] == "app"} == {"0", "3"}

    until(both_use_the_token)
    api.check_excluded(jobs)
    assert api.call(client.client_id) == connection_id
    api.close(client)


def test_tls_comes_from_the_settings_or_the_redis_client(api, write, settings, tmp_path):
    with closing(OwnServer(tmp_path)) as server:
        write("redis", **(tls := server.start_with_tls()))
        api.check_excluded(api.connect(api.redis.Redis))
        api.check_excluded(api.connect(api.redis.Redis(ssl=True)))
        files = {"ssl_certfile": tls["cert_file"], "ssl_keyfile": tls["key_file"]}
        client = api.redis.Redis.from_url(tls["url"], ssl_ca_certs=tls["ca_file"], **files)
        for url in tls["url"], tls["url"].replace("rediss", "redis"):
            api.check_excluded(api.connect(client, settings("redis", url=url)))


@pytest.mark.second_tier
def test_usual_tls_arguments_decide_what_is_verified(api, settings, tmp_path):
    """The part ``versions`` repeats this with the oldest redis-py, which has other defaults."""
    with closing(OwnServer(tmp_path)) as server:
        tls = server.start_with_tls("another.example")
        source = settings("redis", **tls)
        construct = partial(api.redis.Redis, ssl=True)
        from_url = partial(api.redis.from_url, tls["url"])
        for make in construct, from_url:
            for mode in None, "none", ssl.CERT_NONE:
                api.close(api.connect(make(ssl_cert_reqs=mode), source))
            api.close(api.connect(partial(make, ssl_check_hostname=False), source))
            for strict in make(), make(ssl_cert_reqs=ssl.CERT_REQUIRED):
                with pytest.raises(DistjobError, match="certificate"):
                    api.connect(strict, source)
        for mode in "required", ssl.CERT_REQUIRED:
            api.close(api.connect(from_url(ssl_cert_reqs=mode, ssl_check_hostname=False), source))


def test_client_of_a_unix_socket_shares_jobs(api, write, redis_socket):
    write("redis", url=redis_socket.url)
    for client in api.redis.Redis.from_url(redis_socket.url), api.redis.Redis:
        api.check_excluded(api.connect(client))


def test_master_for_shares_jobs(api, write, redis_sentinel):
    hosts = [f"{host}:{port}" for host, port in redis_sentinel.sentinels]
    write("redis", sentinel={"hosts": hosts, "name": redis_sentinel.name})
    sentinel = api.redis.Sentinel(redis_sentinel.sentinels)
    jobs = api.connect(sentinel.master_for(redis_sentinel.name, client_name="api", db=1))
    with redis.Redis.from_url(f"redis://{redis_sentinel.primary().address}") as primary:
        assert "api" in seen(primary, "name")
    api.check_excluded(jobs)


def test_redis_cluster_client_shares_jobs(api, write, redis_cluster):
    first, second, *_ = redis_cluster.primaries()
    write("redis", cluster={"hosts": [first.address]})
    client = api.redis.RedisCluster.from_url(f"redis://{second.address}", decode_responses=True)
    api.check_excluded(api.connect(client))
    assert api.call(client.ping)
    api.close(client)


def test_failed_connect_has_no_password_in_its_frames(api):
    absent = f"127.0.0.1:{free_port()}"
    for source, client in (
        (f"redis://{absent}", partial(api.redis.Redis, password=SECRET)),
        (f"redis://{absent}", partial(api.redis.Redis, password=SECRET, socket_timeout=99)),
        (f"redis://{absent}", partial(api.redis.Redis, password=SECRET, unknown=1)),
        (f"zookeeper://{absent}", partial(KazooClient, auth_data=[("digest", f"a:{SECRET}")])),
    ):
        with pytest.raises(DistjobError) as caught:
            api.connect(client, source)
        assert list(leaks.in_error(caught.value, SECRET)) == []


# -- ZooKeeper ------------------------------------------------------------------------------------


@pytest.fixture
def hosts(zookeeper_server, fresh_namespace, write):
    """Return the hosts of the file, whose chroot keeps its ACL away from other tests."""
    hosts = f"{zookeeper_server.address}/{fresh_namespace}"
    write("zookeeper", hosts=hosts, user="app", password=SECRET)
    return hosts


def test_kazoo_example_keeps_the_login_of_the_settings(api, hosts):
    api.check_excluded(api.example("with_kazoo", hosts, "another:login"))


@pytest.mark.second_tier
@pytest.mark.usefixtures("hosts")
def test_kazoo_client_supplies_neither_its_chroot_nor_its_timeout(api, zookeeper_server):
    api.check_excluded(api.connect(KazooClient(f"{zookeeper_server.address}/app", timeout=0.001)))


def test_kazoo_client_supplies_the_login_and_the_acl(api, hosts, settings):
    anonymous = settings("zookeeper", hosts=hosts)
    login = [("digest", f"app:{SECRET}")]
    factory = partial(KazooClient, auth_data=login, default_acl=CREATOR_ALL_ACL, timeout=40)
    api.check_excluded(api.connect(factory, anonymous))
    with pytest.raises(ConfigError):
        api.connect(KazooClient, anonymous)


@pytest.mark.usefixtures("hosts")
def test_started_kazoo_client_keeps_its_session(api, zookeeper_server, fresh_namespace):
    client = KazooClient(zookeeper_server.address, timeout=30, command_retry={"max_tries": 3})
    client.start(60)
    try:
        node = client.create(f"/own-{fresh_namespace}", ephemeral=True)
        api.check_excluded(api.connect(client))
        assert client.exists(node)
    finally:
        client.stop()
        client.close()


# -- etcd -----------------------------------------------------------------------------------------


@pytest.fixture
def channel(api, etcd_server):
    channel = api.call(api.grpc.insecure_channel, etcd_server.address)
    yield channel
    api.close(channel)


@pytest.fixture
def etcd3(etcd_server):
    import pyetcd  # the run with the oldest libraries lacks it

    with pyetcd.client(host=etcd_server.host, port=etcd_server.port) as client:
        yield client


def test_etcd_example_shares_jobs_and_leaves_the_channel_open(api, write, etcd_server, channel):
    write("etcd", endpoints=[etcd_server.address])
    api.check_excluded(api.example("with_etcd", channel))
    api.check_excluded(api.connect(lambda: channel))


def test_etcd3_client_works_only_in_the_blocking_api(api, write, etcd_server, etcd3):
    write("etcd", endpoints=[etcd_server.address])
    if api.distjob is distjob:
        api.check_excluded(api.example("with_etcd", etcd3))
    else:
        with pytest.raises(ConfigError, match=r"needs a grpc\.aio channel"):
            api.connect(etcd3)
    assert etcd3.get("missing") == (None, None)


@pytest.mark.parametrize("api", ["threads"], indirect=True)
def test_etcd3_client_does_not_supply_its_timeout(api, write, etcd_server, etcd3):
    write("etcd", endpoints=[etcd_server.address])
    etcd3.timeout = 1e-9
    api.check_excluded(api.connect(etcd3))


@pytest.mark.second_tier
def test_client_of_another_etcd_is_refused_and_writes_nothing_there(
    api, write, spawn_etcd, channel, etcd3, fresh_namespace
):
    write("etcd", endpoints=[spawn_etcd().address])
    for client in [channel, etcd3] if api.distjob is distjob else [channel]:
        with pytest.raises(ConfigError, match=r"does not match etcd\.endpoints"):
            api.connect(client)
    assert list(etcd3.get_prefix(f"distjob/{fresh_namespace}/")) == []


def test_store_id_replaces_the_visit_to_the_endpoints(api, write, settings, etcd_server, channel):
    write("etcd", endpoints=[etcd_server.address])
    loaded = distjob.config.load("distjob.yaml")
    [identity] = distjob.config.opening.identities_of(loaded)
    distjob.config.open_backend(loaded, 0, identity).close()
    unreachable = settings("etcd", endpoints=[f"127.0.0.1:{free_port()}"])
    api.check_excluded(api.connect(channel, unreachable | {"store_id": identity.value}))
    with pytest.raises(ConfigError, match="store_id"):
        api.connect(channel, unreachable | {"store_id": re.sub(r"\w", "0", identity.value)})


@pytest.mark.parametrize("api", ["asyncio"], indirect=True)
def test_channel_of_another_event_loop_is_refused(channel, etcd_server):
    async def connect():
        await distjob.aio.connect(f"etcd://{etcd_server.address}", client=channel)

    with pytest.raises(ConfigError, match="another event loop"):
        asyncio.run(connect())
