"""The checks of ``distjob doctor`` for who can access a namespace. They change nothing.

An ACL protects only its own node, and not the nodes below it. So every node's ACL is read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from kazoo.exceptions import NoAuthError, NoNodeError
from kazoo.security import ACL, Permissions
from msgspec.structs import replace

from distjob.backend.connection import StoreError
from distjob.backend.findings import Finding, ok, warning
from distjob.backend.runtime import run_sync
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.factory import client_factory
from distjob_zookeeper.client.probes import Server
from distjob_zookeeper.client.requests import Request, get_acls, get_children, get_data
from distjob_zookeeper.settings import _WithFactory, full_timeout, shortest_timeout

if TYPE_CHECKING:
    from distjob_zookeeper.store_connection import ZookeeperStoreConnection

MAX_NODES = 50_000
"""The number of nodes after which the check stops, to limit its duration."""
_BATCH = 100
_WITHOUT_LOGIN = ("world", "ip")
"""The schemes of ACL entries that match a client without credentials."""
_PROCEDURE = 'follow "Set or change the password" in docs/reference/stores/zookeeper.md'


def check_access(store: ZookeeperStoreConnection, servers: Sequence[Server]) -> Iterator[Finding]:
    """Yield findings about the namespace's ACLs, and about ``servers`` that ignore them."""
    connection, root = store.connection, store.layout.root
    if not connection.client.default_acl:
        yield Finding(
            "ok" if connection.is_local else "warning",
            "open ACLs: any client that can connect may change jobs",
            f"set zookeeper.user and password, and protect the existing nodes: {_PROCEDURE}",
        )
        return
    acls, complete = _read_acls(connection, root)
    if problems := list(_check_acls(acls, store.settings.user)):
        yield from problems
    else:  # only now does a successful anonymous read prove that a server ignores ACLs
        yield ok(f"the ACLs of {len(acls)} nodes in {root} require a login")
        yield from _check_enforcement(store, servers)
    if not complete:
        yield ok(f"not checked: the ACLs of further nodes in {root}")


def _check_acls(acls: dict[str, list[ACL]], user: str) -> Iterator[Finding]:
    entries = [(path, entry) for path, acl in acls.items() for entry in acl if entry.perms]
    public = [(path, entry.perms) for path, entry in entries if entry.id.scheme in _WITHOUT_LOGIN]
    if writable := [path for path, permissions in public if permissions != Permissions.READ]:
        yield warning(
            f"a client without a login may change {_name(writable)}, as happens if a node was "
            "created before zookeeper.user was set",
            _PROCEDURE,
        )
    elif readable := [path for path, _ in public]:
        yield warning(f"a client without a login may read {_name(readable)}", _PROCEDURE)

    if denied := [path for path, acl in acls.items() if not acl]:
        yield warning(f"this user has no access to {_name(denied)}", _PROCEDURE)

    # The server shows "x" in place of the hash to a user without ADMIN.
    logins = {entry.id.id for _, entry in entries if entry.id.scheme == "digest"} - {f"{user}:x"}
    if sum(login.startswith(f"{user}:") for login in logins) > 1:
        yield warning(f"another password of the user {user} still has access", _PROCEDURE)


def _name(paths: list[str]) -> str:
    others = len(set(paths)) - 1
    return f"{paths[0]} and {others} more" if others else paths[0]


def _read_acls(connection: Connection, root: str) -> tuple[dict[str, list[ACL]], bool]:
    """Return the ACLs of a tree by path, and whether these are all. A denied node's is empty."""
    acls: dict[str, list[ACL]] = {}
    queue = deque([root])
    while queue and len(acls) < MAX_NODES:
        paths = [queue.popleft() for _ in range(min(_BATCH, len(queue)))]
        parents = []
        for path, result in zip(paths, _read(connection, *map(get_acls, paths)), strict=True):
            if isinstance(result, NoAuthError):
                acls[path] = []
            elif not isinstance(result, NoNodeError):  # otherwise it was deleted meanwhile
                acls[path], stat = result
                if stat.numChildren:
                    parents.append(path)
        listings = _read(connection, *map(get_children, parents))
        for path, names in zip(parents, listings, strict=True):
            if isinstance(names, NoAuthError):
                acls[path] = []
            elif not isinstance(names, NoNodeError):
                queue.extend(f"{path}/{name}" for name in sorted(names))
    return acls, not queue


def _read(connection: Connection, *requests: Request) -> list[Any]:
    """Return the results of ``requests``, with a `NoAuthError` for each that was denied."""
    try:
        return run_sync(connection.request(*requests))
    except StoreError as fault:
        if not isinstance(fault.__cause__, NoAuthError):
            raise
        if len(requests) == 1:
            return [fault.__cause__]
    return [_read(connection, request)[0] for request in requests]


def _check_enforcement(
    store: ZookeeperStoreConnection, servers: Sequence[Server]
) -> Iterator[Finding]:
    """Try to read a protected node from each server, without a login or a certificate."""
    if isinstance(store.settings, _WithFactory):
        # The user's client may add credentials of its own.
        yield ok("not checked with a custom kazoo client: whether the servers enforce ACLs")
        return
    settings = replace(
        store.settings, user="", password="", auth="digest", cert_file="", key_file=""
    )
    make_client, _ = client_factory(settings, full_timeout(store.ttl), shortest_timeout(store.ttl))
    anonymous = Connection(make_client, store.connection.runtime, settings.timeout)
    for server in servers:
        with suppress(StoreError):  # the server has refused the connection or the read
            result = run_sync(anonymous.request_from(server, get_data(store.layout.format)))
            if not isinstance(result, NoNodeError):
                yield warning(
                    f"ZooKeeper at {server} ignores ACLs: a client without a login has read "
                    f"{store.layout.format}",
                    "remove skipACL from the server's settings and JVM flags, and restart it",
                )
