"""The checks of ``distjob doctor`` for passwords, users, and the logins of sentinels.

No check guesses a password. A check that the store's user may not make yields a note: a finding of
level "ok" that says how to make it.
"""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Iterator, Mapping

from distjob.backend.connection import StoreError
from distjob.backend.findings import Finding, danger, ok, warning
from distjob.backend.runtime import run_sync
from distjob_redis.client.blocking import BlockingServer
from distjob_redis.client.connector import BlockingConnector
from distjob_redis.client.server import Command, Server, pairs
from distjob_redis.faults import Redirection
from distjob_redis.safety import credentials_of, exposure_problem, is_local

_PUBLISHED_PASSWORD = "change-this-password"  # noqa: S105  a deployed ACL file can have it
_SAVE = "`ACL SAVE` (without an ACL file, change the configuration file too)"
_REQUIRE_PASSWORD = (
    f"`ACL SETUSER default resetpass '>PASSWORD'`, {_SAVE} and `CLIENT KILL USER default`"
)
_CLOSE_SERVER = (
    f"on each server, run {_REQUIRE_PASSWORD}; requirepass has no effect beside an ACL file. Give "
    "the password to each server (masterauth), sentinel (auth-pass) and client without a user"
)
_CLOSE_SENTINEL = (
    f"on each sentinel, run `SENTINEL CONFIG SET sentinel-pass PASSWORD`, {_REQUIRE_PASSWORD}. "
    "Give the controllers a login in redis.sentinel"
)


def check_server_logins(name: str, server: Server, key: bytes) -> Iterator[Finding]:
    """Yield the findings for the users of a data server. ``key`` is one of the store's keys."""
    yield from _check_access(name, server, ("GET", key), _CLOSE_SERVER)
    yield from _check_default_user(name, server, key)


def check_sentinel_logins(
    name: str, sentinel: Server, state: Mapping[str, str]
) -> Iterator[Finding]:
    """Yield the findings for a sentinel's users, and for its logins to servers and sentinels.

    ``state`` is its reply to SENTINEL MASTER. A sentinel reports a refused login only as an
    instance that is down, so the advice covers both causes.
    """
    primary = state["name"]
    yield from _check_access(name, sentinel, ("SENTINEL", "MASTER", primary), _CLOSE_SENTINEL)
    try:
        peers = _instances(sentinel, "SENTINELS", primary)
        replicas = _instances(sentinel, "REPLICAS", primary)
    except StoreError:
        peers, replicas = [], []
        yield ok(
            f"not checked: whether {name} can log in to the replicas and the other sentinels",
            "grant +sentinel|sentinels +sentinel|replicas, as in deploy/redis/sentinel.users.acl",
        )
    for peer in filter(_is_down, peers):
        yield warning(
            f"{name} cannot reach or log in to the sentinel at {_address(peer)}: a failover needs "
            "the votes of a majority",
            "if that sentinel is up, run `SENTINEL CONFIG SET sentinel-pass PASSWORD` on each "
            "sentinel (and set sentinel-user, unless it is default); all must accept this login",
        )
    for server in (state, *replicas):
        # A sentinel that has seen a backup with `redis-cli --rdb` lists it as a replica on port 0.
        if _is_down(server) and server["port"] != "0":
            yield warning(
                f"{name} cannot reach or log in to Redis at {_address(server)}",
                f"if that server is up, run `SENTINEL SET {primary} auth-pass PASSWORD` on each "
                "sentinel (and set auth-user, unless it is default); all servers must accept this "
                "login. SENTINEL RESET forgets a removed server",
            )


def _instances(sentinel: Server, kind: str, primary: str) -> list[dict[str, str]]:
    """Return the fields of each replica or peer that a sentinel knows. Raises `StoreError`."""
    reply = run_sync(sentinel.execute("SENTINEL", kind, primary))
    return [{name.decode(): value.decode() for name, value in pairs(fields)} for fields in reply]


def _is_down(instance: Mapping[str, str]) -> bool:
    return "s_down" in instance["flags"].split(",")


def _address(instance: Mapping[str, str]) -> str:
    return f"{instance['ip']}:{instance['port']}"


def _check_access(name: str, server: Server, read: Command, remedy: str) -> Iterator[Finding]:
    client, consequence = server.client, "anyone who can connect can take jobs away"
    if credentials_of(client):
        # The operator wants a login, so an open server is a mistake even on loopback.
        if _answers_without_login(server, read):
            yield warning(f"{name} also serves clients without a password: {consequence}", remedy)
    elif not is_local(client):
        yield warning(f"{name} is used without a password: {consequence}", remedy)
    for user in sorted(_users_with_published_password(server)):
        word = shlex.quote(user)
        yield warning(
            f"{name} accepts a published example password for {user!r}: {consequence}",
            f"wherever this user exists, run `ACL SETUSER {word} resetpass '>PASSWORD'` and "
            f"{_SAVE}. Give its clients the new password, and run `CLIENT KILL USER {word}`",
        )
    if found := exposure_problem(client):
        problem, advice = found
        yield warning(f"{name} {problem}", advice)


def _answers_without_login(server: Server, read: Command) -> bool:
    """Return whether the server permits ``read`` on a new connection that sends no password."""
    no_login = dict.fromkeys(("username", "password", "credential_provider"))
    pool, name = server.client.connection_pool, server.connector.server_name
    connector = BlockingConnector(pool, lambda: no_login, name)
    anonymous = BlockingServer(server.client, None, connector)
    try:
        run_sync(anonymous.execute(*read))
    except StoreError as error:
        return isinstance(error.why, Redirection)  # a cluster node checks the permissions first
    finally:
        run_sync(anonymous.close())
    return True


def _users_with_published_password(server: Server) -> set[str]:
    """Return the users that have the password. Only an administrator sees other users."""
    try:
        lines = run_sync(server.execute("ACL", "LIST"))
    except StoreError:
        options = server.client.connection_pool.connection_kwargs
        has_it = options.get("password") == _PUBLISHED_PASSWORD
        return {options.get("username") or "default"} if has_it else set()
    rules = {"on", "#" + hashlib.sha256(_PUBLISHED_PASSWORD.encode()).hexdigest()}
    users = (line.decode(errors="replace").split() for line in lines)
    return {words[1] for words in users if rules.issubset(words)}


def _check_default_user(name: str, server: Server, key: bytes) -> Iterator[Finding]:
    """Report a default user that may not repeat the store's writes.

    Some releases, such as Redis 7.0 and Valkey 9.1.0, replay the transactions of the append-only
    file as that user, even if it is disabled, and drop the writes that it may not make.
    """
    writes = (
        ("SET", key, ""),
        ("APPEND", key, ""),
        ("SETRANGE", key, 0, ""),
        ("PEXPIREAT", key, 0),
        ("DEL", key),
        ("ZADD", key, 0, ""),
        ("ZREM", key, ""),
    )
    try:
        replies = {run_sync(server.execute("ACL", "DRYRUN", "default", *one)) for one in writes}
    except StoreError:  # this user may not ask, or the server is older than 7.0
        yield ok(
            f"not checked: whether the default user of {name} has the permissions without which "
            "a restart can lose data",
            "as the server's administrator, check that ACL LIST shows ~* and +@all for that user",
        )
        return
    if replies != {b"OK"}:
        yield danger(
            f"the default user of {name} may not write distjob's keys: some releases of the server "
            "then drop holds, claims and accepted jobs at a restart",
            f"before any restart, run `ACL SETUSER default off '~*' '&*' +@all` and {_SAVE} on "
            "each server. If clients, replicas or sentinels log in as default, first give them "
            "users of their own",
        )
