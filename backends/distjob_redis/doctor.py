"""The Redis checks of ``distjob doctor``; see `distjob.backend.Backend.examine`.

The checks query every server and sentinel as the store's own user, and change nothing. They need a
blocking store, whose coroutines `run_sync` runs synchronously. Problems that already prevent
connecting are not checked again. A setting that this user may not read yields a note of level "ok",
so that ``--strict`` can pass with the least privileges.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

from distjob._util.clock import wall
from distjob.backend.connection import StoreError
from distjob.backend.findings import Finding, danger, ok, warning
from distjob.backend.runtime import run_sync
from distjob.backend.threads import Threads
from distjob_redis._doctor_logins import check_sentinel_logins, check_server_logins
from distjob_redis.client.cluster import ClusterRouter
from distjob_redis.client.factory import ServerFactory
from distjob_redis.client.sentinel import SentinelRouter
from distjob_redis.client.server import Router, Server
from distjob_redis.faults import Address
from distjob_redis.safety import APPEND_ONLY_ADVICE
from distjob_redis.settings import RedisSettings

MAX_CLOCK_SKEW = 1.0
"""The tolerated clock difference in seconds: about the duration of the fastest failover.

Fencing tokens can decrease if a new primary's clock is behind by more than the failover takes.
"""
_MAX_REPL_TIMEOUT = 10
"""The longest repl-timeout in seconds. With the default TTL, it fits in the default wait."""
_PROBE_CONNECTIONS = 8
"""The number of connections opened to detect a load balancer.

A balancer that picks one of two servers at random goes undetected in 1 of 128 cases.
"""
_MAX_OTHER_KEYS = 20_000
"""The tolerated number of other programs' keys. Each 1,000 add a round trip to a listing."""
_SAMPLED_KEYS = 1000
_CONFIG_PATTERNS = (
    "*append*",
    "min-replicas-to-write",
    "repl-*",
    "cluster-require-full-coverage",
    "cluster-node-timeout",
)


def examine(store: Any) -> Iterator[Finding]:
    """Yield the findings for all servers and sentinels of ``store``."""
    router: Router = store.operations.connection.router
    ttl: float = store.operations.connection.ttl
    key: bytes = store.operations.connection.agreement.layout.vm("")
    settings: RedisSettings = store.operations.connection.agreement.settings
    for server in run_sync(router.servers()):
        name = f"Redis at {server.name}"
        try:
            info = run_sync(server.info(*_CONFIG_PATTERNS))
            offset = _clock_offset(server)
            other_keys = _count_other_keys(server, info)
        except StoreError as error:
            yield danger(str(error), "start the server, or remove it from the deployment")
            continue
        yield _describe_version(name, info)
        yield from _check_memory(name, info)
        yield from _check_persistence(name, info)
        yield from _check_replicas(name, info, required=router.kind != "single")
        if settings.failover_pause:  # otherwise no call waits for the replicas
            yield from _check_repl_timeouts(
                name, info, settings, fails_over=router.kind != "single"
            )
        yield from _check_other_keys(name, other_keys)
        yield from check_server_logins(name, server, key)
        yield from _check_clock(name, offset)
        if router.kind == "single":
            yield from _check_load_balancer(name, server)
        if router.kind == "cluster":
            yield from _check_cluster_node(name, info, ttl)
    if isinstance(router, SentinelRouter):
        yield from _check_sentinels(router, ttl)
    if isinstance(router, ClusterRouter):
        yield from _check_cluster(router)


def _describe_version(name: str, info: Mapping[str, Any]) -> Finding:
    kind = "Valkey" if "valkey_version" in info else "Redis"
    version = info.get("valkey_version") or info.get("redis_version")
    return ok(f"{name} is {kind} {version}")


def _check_memory(name: str, info: Mapping[str, Any]) -> Iterator[Finding]:
    limit, used = int(info.get("maxmemory") or 0), int(info.get("used_memory") or 0)
    if (policy := info.get("maxmemory_policy", "noeviction")) != "noeviction":
        problem = f"{name} has maxmemory-policy {policy}: if maxmemory is set, no job can begin"
        yield warning(problem, "set maxmemory-policy noeviction")
    if limit and used > 0.8 * limit:
        percent = 100 * used // limit
        problem = f"{name} uses {percent} % of its maxmemory: at 100 % idle VMs refuse jobs"
        yield warning(problem, "raise maxmemory, or find out what uses the memory")


def _check_persistence(name: str, info: Mapping[str, Any]) -> Iterator[Finding]:
    if not info.get("aof_enabled"):
        problem = f"{name} has no append-only file: a restart loses the jobs that are held"
        yield danger(problem, APPEND_ONLY_ADVICE)
        return
    if info.get("aof_last_write_status", "ok") != "ok":
        yield danger(f"{name} cannot write its append-only file", "check its log and its disk")
    loss_by_fsync = {
        "everysec": "may lose the last two seconds of writes in a crash, also on a slow disk",
        "no": "may lose the last 30 seconds of writes or more in a crash",
    }
    fsync = info.get("appendfsync")
    if info.get("no-appendfsync-on-rewrite") == "yes":
        yield warning(
            f"{name} has no-appendfsync-on-rewrite yes: it does not sync during a background save "
            "or rewrite, and a power failure then may lose recent jobs and holds",
            _advice_to_set("no-appendfsync-on-rewrite no"),
        )
    elif fsync == "always":
        yield ok(f"{name} syncs each write to disk before it replies")
    if fsync is None:
        yield ok(
            f"not checked: {name} does not let this user read appendfsync",
            "as the server's administrator, check that CONFIG GET *appendfsync* shows appendfsync "
            "always and no-appendfsync-on-rewrite no",
        )
    elif fsync != "always":
        problem = f"{name} {loss_by_fsync.get(fsync, fsync)}: recent jobs and holds would be lost"
        yield warning(problem, _advice_to_set("appendfsync always"))
    if delayed := info.get("aof_delayed_fsync"):
        problem = f"{name} had to wait {delayed} time(s) for its disk to sync"
        yield warning(
            problem, "use a faster disk: a crash loses more writes while a sync is delayed"
        )


def _check_replicas(name: str, info: Mapping[str, Any], *, required: bool) -> Iterator[Finding]:
    replicas = int(info.get("connected_slaves") or 0)
    if required and not replicas:
        yield warning(
            f"{name} has no replica: it cannot fail over",
            "start a replica. If one runs but cannot log in (masteruser, masterauth): "
            + _advice_to_set("masterauth PASSWORD"),
        )
    # INFO has this field only if min-replicas-to-write is in effect.
    if not replicas or "min_slaves_good_slaves" not in info:
        return
    # A promoted server has one replica fewer. A value that this user may not read is at least 1.
    needed = info.get("min-replicas-to-write")
    if int(needed or 1) > replicas - 1:
        yield warning(
            f"{name} has min-replicas-to-write and only {replicas} replica(s): after the loss of "
            "one server, the primary refuses every job",
            _advice_to_set("min-replicas-to-write 0"),
        )
    elif needed is None:
        yield ok(
            f"not checked: {name} has min-replicas-to-write, but does not let this user read it",
            f"as the server's administrator, set it to 0, or check that it is below {replicas}",
        )


def _check_repl_timeouts(
    name: str, info: Mapping[str, Any], settings: RedisSettings, *, fails_over: bool
) -> Iterator[Finding]:
    """Check the repl-timeout of a primary, and of each replica that can take its place."""
    if not fails_over and not info.get("connected_slaves"):
        return
    yield from _check_repl_timeout(name, info)
    # Behind one URL, clients never use the replicas' own addresses. A user that may not read the
    # setting of the primary gets only the note about the primary.
    if not fails_over or "repl-timeout" not in info:
        return
    for host, port in _replica_addresses(info):
        replica = f"the replica at {host}:{port}"
        try:
            replica_info = _read_replica(settings, (host, port))
        except StoreError as error:
            yield ok(f"not checked: the repl-timeout of {replica}: {error}")
        else:
            yield from _check_repl_timeout(replica, replica_info)


def _replica_addresses(info: Mapping[str, Any]) -> Iterator[Address]:
    """Yield the addresses of a primary's replicas. A backup with redis-cli has port 0."""
    for index in range(int(info.get("connected_slaves") or 0)):
        if found := re.match(r"ip=(.*?),port=([1-9]\d*),", info.get(f"slave{index}", "")):
            yield found[1], int(found[2])


def _read_replica(settings: RedisSettings, address: Address) -> Mapping[str, Any]:
    """Return the INFO fields and replication settings of a replica. Raises `StoreError`."""
    with closing(Threads()) as runtime:
        replica = ServerFactory(settings, runtime).data(address)
        try:
            return run_sync(replica.info("repl-*"))
        finally:
            run_sync(replica.close())


def _check_repl_timeout(name: str, info: Mapping[str, Any]) -> Iterator[Finding]:
    if "repl-timeout" not in info:
        yield ok(
            f"not checked: {name} does not let this user read repl-timeout",
            "as the server's administrator, check that CONFIG GET repl-* shows repl-timeout "
            f"{_MAX_REPL_TIMEOUT} and repl-ping-replica-period 2 on each primary and replica",
        )
        return
    timeout, period = int(info["repl-timeout"]), int(info.get("repl-ping-replica-period", 0))
    advice = _advice_to_set("repl-ping-replica-period 2", f"repl-timeout {_MAX_REPL_TIMEOUT}")
    if timeout > _MAX_REPL_TIMEOUT:
        yield warning(
            f"{name} has repl-timeout {timeout}: one silent replica stops async jobs and holds "
            "for that many seconds, and then for one TTL",
            advice,
        )
    elif period >= timeout:
        yield warning(
            f"{name} has repl-ping-replica-period {period} and repl-timeout {timeout}: the "
            "replicas of an idle primary disconnect",
            advice,
        )


def _advice_to_set(*settings: str) -> str:
    """Return the advice to change settings so that they outlast a restart and a failover."""
    commands = " and ".join(f"`CONFIG SET {setting}`" for setting in settings)
    return (
        f"on each primary and replica, run {commands}, and save it with "
        "`CONFIG REWRITE` or in the server's command line"
    )


def _count_other_keys(server: Server, info: Mapping[str, Any]) -> int:
    """Estimate the number of other programs' keys in the store's database. Raises `StoreError`."""
    database = server.client.connection_pool.connection_kwargs.get("db", 0)
    total = re.match(r"keys=(\d+)", info.get(f"db{database}", ""))
    if total is None:
        return 0
    # SCAN returns keys in the order of their hashes, so its first page is a random sample.
    _, sample = run_sync(server.execute("SCAN", 0, "COUNT", _SAMPLED_KEYS))
    others = sum(not key.startswith(b"distjob:") for key in sample)
    return int(total[1]) * others // max(1, len(sample))


def _check_other_keys(name: str, count: int) -> Iterator[Finding]:
    if count > _MAX_OTHER_KEYS:
        yield warning(
            f"{name} has about {round(count, -3):,} keys of other programs in distjob's database: "
            "every listing, name lookup and worker scans them",
            "move those programs to another database or server; if you move distjob instead, its "
            "holds, claims and accepted jobs stay behind",
        )


def _check_clock(name: str, offset: float) -> Iterator[Finding]:
    if abs(offset) > MAX_CLOCK_SKEW:
        yield warning(
            f"the clock of {name} differs from this host's by {offset:+.1f} s",
            "let NTP slew both clocks, and never step them: session expiry and tokens use the "
            "server's clock, and tokens can decrease if a new primary's clock is behind",
        )


def _check_load_balancer(name: str, server: Server) -> Iterator[Finding]:
    """Report a host name that leads to several servers, for example through a load balancer."""
    found = set()
    try:
        for _ in range(_PROBE_CONNECTIONS):
            server.drop_connections()
            found.add(run_sync(server.info()).get("run_id"))
    except StoreError as error:
        yield danger(str(error), "check that every server behind this address is reachable")
    if len(found) > 1:
        yield danger(
            f"{name} leads to {len(found)} independent servers, probably through a load balancer: "
            "each can grant the same job",
            "use the address of one server, or use sentinels or a cluster",
        )


def _check_cluster_node(name: str, info: Mapping[str, Any], ttl: float) -> Iterator[Finding]:
    if info.get("cluster-require-full-coverage") == "yes":
        yield warning(
            f"{name} stops serving when any slot of the cluster has no node",
            "set cluster-require-full-coverage no, so that the other shards keep working",
        )
    if (timeout := info.get("cluster-node-timeout")) is not None:
        yield from _check_failover_time(name, "cluster-node-timeout", int(timeout), ttl)


def _check_failover_time(
    name: str, setting: str, milliseconds: int, ttl: float
) -> Iterator[Finding]:
    """Warn if the timeout that triggers a failover is too long for the session TTL.

    Sessions cannot be renewed for that long, plus a second or two for the election.
    """
    if milliseconds / 1000 > ttl / 2:
        yield warning(
            f"{name} has {setting} {milliseconds}: sessions expire during a failover "
            f"(session.ttl is {ttl:g} s), so every failover loses all jobs",
            f"set {setting} to less than {500 * ttl:.0f}, or raise session.ttl",
        )


def _check_sentinels(router: SentinelRouter, ttl: float) -> Iterator[Finding]:
    configured = len(router.sentinels)
    if configured < 3:
        yield warning(
            f"only {configured} sentinel(s) are configured: if one fails, there is no majority",
            "run three or more on separate hosts, and list all of them in redis.sentinel.hosts",
        )
    for server in router.sentinels:
        name = f"the sentinel at {server.name}"
        try:
            state = run_sync(router.state(server))
        except StoreError as error:
            yield warning(f"{name} does not answer: {error}", "start it")
            continue
        known = int(state["num-other-sentinels"]) + 1
        if known != configured:
            yield warning(
                f"{name} knows {known} sentinels, but the settings list {configured}: distjob must "
                "query a majority of all sentinels",
                "list all of them in redis.sentinel.hosts; SENTINEL RESET forgets removed ones",
            )
        if int(state["quorum"]) > known:
            yield warning(
                f"{name} has a quorum of {state['quorum']}, but there are only {known} sentinels",
                "set the quorum to a majority of them with SENTINEL SET",
            )
        down_after = int(state["down-after-milliseconds"])
        yield from _check_failover_time(name, "down-after-milliseconds", down_after, ttl)
        yield from check_sentinel_logins(name, server, state)


def _check_cluster(router: ClusterRouter) -> Iterator[Finding]:
    servers = run_sync(router.servers())
    if len(servers) < 3:
        yield warning(
            f"the cluster has {len(servers)} primaries: a failover needs at least three",
            "run three or more primaries",
        )
    for server in servers:
        try:
            cluster_info = run_sync(server.execute("CLUSTER", "INFO"))
        except StoreError:
            continue  # reported already, or the ACL user lacks the permission
        if b"cluster_state:ok" not in cluster_info:
            problem = f"Redis at {server.name} reports that the cluster is down"
            yield danger(problem, "run redis-cli --cluster check")


def _clock_offset(server: Server) -> float:
    """Return the seconds by which the server's clock is ahead of this host's."""
    before = wall()
    seconds, micros = run_sync(server.execute("TIME"))
    return int(seconds) + int(micros) / 1e6 - (before + wall()) / 2
