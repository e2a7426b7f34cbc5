"""The checks of ``distjob doctor`` for ZooKeeper. They change nothing.

Each address of ``hosts`` is queried with the four-letter commands ``srvr`` and ``conf``, and gets a
request of the largest size. Other problems that affect every client are detected at connect.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from distjob.backend._elections import check_election
from distjob.backend.connection import StoreError
from distjob.backend.findings import Finding, danger, ok, warning
from distjob.backend.runtime import run_sync
from distjob_zookeeper import request_size
from distjob_zookeeper._access import check_access
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.probes import Server, list_servers, query
from distjob_zookeeper.faults import CLOSED_BY_SERVER_ADVICE

if TYPE_CHECKING:
    from kazoo.client import KazooClient

    from distjob_zookeeper.store_connection import ZookeeperStoreConnection

MIN_VERSION = (3, 5)
_SAMPLE_LIMITS = (2000, 5)
"""tickTime in milliseconds and syncLimit in ticks, as in ZooKeeper's zoo_sample.cfg."""
_VOTING_TIME = 1.0
"""Seconds from the moment at which the followers give up a leader until a new one serves."""


def examine(store: Any) -> Iterator[Finding]:
    """Yield findings about the servers, the ensemble, TLS and ACLs."""
    store_connection: ZookeeperStoreConnection = store.operations.connection
    client = store_connection.connection.client
    modes: dict[Server, str] = {}
    servers = list_servers(client)
    for server in servers:
        yield from _check_server(client, server, store_connection.settings.timeout, modes)
        yield from _check_request_size(store_connection.connection, server, modes)
    yield from _check_topology(modes, len(client.hosts), len(servers))
    if store_connection.guarantees.failover == "quorum":
        yield _check_election(client, list(modes), store_connection)
    remote = not store_connection.connection.is_local
    if remote and not store_connection.settings.tls:
        message = "no TLS: traffic can be read and changed on the network"
        advice = "set zookeeper.tls, and use the servers' secureClientPort in zookeeper.hosts"
        yield warning(message, advice)
    yield from check_access(store_connection, list(modes))


def _check_server(
    client: KazooClient, server: Server, timeout: float, modes: dict[Server, str]
) -> Iterator[Finding]:
    """Check one server, and store its mode (leader, follower or standalone) in ``modes``."""
    where = f"ZooKeeper at {server}"
    try:
        response = query(client, server, timeout)
    except OSError as error:
        yield warning(f"{where} cannot be reached: {error}", "start it")
        return
    version = re.search(r"version: (\d+)\.(\d+)\.?(\d*)", response)
    mode = re.search(r"Mode: (\S+)", response)
    if not response:
        yield warning(f"{where} closed the connection without a response", CLOSED_BY_SERVER_ADVICE)
    elif "not currently serving" in response:
        yield warning(f"{where} is not serving", "check its log, and that it can reach the others")
    elif version is None:
        message = f"{where} does not report its status: {response.strip()[:80]!r}"
        yield warning(message, "allow the command: 4lw.commands.whitelist=srvr,conf")
    elif mode is None:
        yield danger(f"{where} is not serving", "check its log, and that a majority is running")
    else:
        modes[server] = mode[1]
        yield ok(f"{where}: {version[0]}, {mode[1]}")
        if mode[1] != "standalone" and can_stall(tuple(int(n or 0) for n in version.groups())):
            yield warning(
                f"{where} can leave a request unanswered while it is idle (ZOOKEEPER-4537)",
                "upgrade to 3.6.4, 3.7.2, 3.8.1 or later, or expect an occasional timeout",
            )
    if version is not None and (int(version[1]), int(version[2])) < MIN_VERSION:
        yield danger(f"{where} is {version[0]}", "use 3.5 or later, preferably 3.8")


def _check_request_size(
    connection: Connection, server: Server, modes: dict[Server, str]
) -> Iterator[Finding]:
    try:
        if not run_sync(request_size.accepts(partial(connection.request_from, server))):
            yield danger(f"ZooKeeper at {server}: {request_size.TOO_LOW}", request_size.ADVICE)
    except StoreError as fault:
        if server in modes:  # otherwise `_check_server` has reported the server
            yield warning(f"cannot test jute.maxbuffer: {fault}", "run doctor again")


def _check_election(
    client: KazooClient, servers: list[Server], store_connection: ZookeeperStoreConnection
) -> Finding:
    """Check the TTL against the server that waits longest for a silent leader."""
    timeout = store_connection.settings.timeout
    reported = [limits for server in servers if (limits := _read_limits(client, server, timeout))]
    tick_ms, ticks = max(reported or [_SAMPLE_LIMITS], key=lambda limits: limits[0] * limits[1])
    basis = f"tickTime={tick_ms}, syncLimit={ticks}"
    remedy = "shorten it: tickTime=500, syncLimit=4, initLimit=20 and maxSessionTimeout=60000"
    if not reported:
        basis = f"assuming {basis}, because no server answers the command conf"
    seconds = tick_ms * ticks / 1000 + _VOTING_TIME
    finding = check_election(seconds, basis, remedy, timeout, store_connection.ttl)
    if reported:
        return finding
    advice = "add conf to 4lw.commands.whitelist, so that doctor can read these settings"
    return ok(f"not checked, only estimated: {finding.what}", advice)


def _read_limits(client: KazooClient, server: Server, timeout: float) -> tuple[int, int] | None:
    """Return the server's tickTime and syncLimit, or None if it does not report them."""
    with suppress(OSError, KeyError):
        response = query(client, server, timeout, b"conf")
        values = dict(re.findall(r"(?m)^(\w+)=(\d+)$", response))
        return int(values["tickTime"]), int(values["syncLimit"])
    return None


def can_stall(version: tuple[int, ...]) -> bool:
    """Return whether an ensemble node of this version has the bug ZOOKEEPER-4537."""
    first_fixed = {(3, 6): 4, (3, 7): 2, (3, 8): 1}
    return version[2] < first_fixed.get((version[0], version[1]), 0)


def _check_topology(modes: dict[Server, str], configured: int, addresses: int) -> Iterator[Finding]:
    """Check the modes of the reachable servers against the numbers of hosts and addresses.

    ``configured`` counts the entries of ``hosts``, and ``addresses`` what they resolve to.
    """
    # The addresses of one name may be those of a load balancer, and lead to the same server.
    leaders = {(server.name, server.address[1]) for server in modes if modes[server] == "leader"}
    if "standalone" in modes.values() and configured > 1:
        yield danger(
            "one of several servers is standalone: controllers that use different servers can "
            "hold the same job",
            "join them (server.1=..., server.2=...), or list only one in zookeeper.hosts",
        )
    elif "standalone" in modes.values():
        yield warning(
            "only one server: while it is down no job can begin, and its disk holds the only copy",
            "use an ensemble of three; stop this server and copy its version-2 folders to the new "
            "ones first, or they can elect a leader without the data",
        )
    elif modes and addresses == 1:
        yield warning(
            "zookeeper.hosts lists only one server of an ensemble, so distjob cannot fail over",
            "list all servers in zookeeper.hosts, unless this address is a load balancer for them",
        )
    elif len(leaders) > 1:
        yield danger("two leaders: these are two ensembles", "correct zookeeper.hosts")
    elif modes and len(modes) < addresses:
        yield warning(f"only {len(modes)} of {addresses} servers are serving", "start the others")
