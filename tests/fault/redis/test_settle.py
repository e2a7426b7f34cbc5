"""After a session is settled, a commit that it sent earlier is never applied.

The tests delay a commit in the proxy until the client has timed out. It is delivered when the VM is
idle again, so its expected version ("absent") matches.

`settle` increments the session's settle number, which starts at 1. A commit with an older number
gets the reply `Settled`. The author is the session that commits.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from distjob.backend.runtime import run_sync
from distjob.store import ABSENT, Committed, Gone, Settled, Store, Versioned
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import RedisSettings
from distjob_redis.layout import COMMIT, SETTLE
from support.backends.redis import (
    TTL,
    Connect,
    connection_of,
    open_async_store,
    open_blocking_store,
)
from support.servers import RedisServer, wait_for
from support.settling import commit_while_settling

if TYPE_CHECKING:
    import redis

TIMEOUT = 0.3
NOTHING = Versioned(version=ABSENT, value=None)


def settle_number(admin: redis.Redis, namespace: str, session: str) -> int:
    """Return the session's settle number as stored in Redis."""
    stored: Any = admin.get(f"distjob:{{{namespace}}}:session:{session}")
    return int(stored.partition(b":")[0])


def script_calls(admin: redis.Redis) -> int:
    """Return the number of scripts executed, including commits that conflicted."""
    stats: Any = admin.info("commandstats")
    return sum(int(stats[name]["calls"]) for name in stats if name.startswith("cmdstat_eval"))


@pytest.fixture
def store(connect: Connect, proxy: Proxy) -> Store:
    return connect(f"redis://{proxy.address}/0", timeout=TIMEOUT)


def send_delayed_commit(store: Store, proxy: Proxy, session: str) -> None:
    """Send a commit that times out while the proxy holds it."""
    proxy.hold_next_request(holding=COMMIT.digest.encode())
    # The call raises `BackendUnavailable` with an unknown outcome.
    assert failed(lambda: store.commit("vm", ABSENT, b"late", session, ())).unanswered
    assert proxy.holding.is_set()


def deliver_delayed_commit(proxy: Proxy, admin: redis.Redis) -> None:
    """Release the held commit, and wait until the server has executed it."""
    before = script_calls(admin)
    proxy.release()
    wait_for(lambda: script_calls(admin) > before, "the late commit to be answered")


def test_delayed_commit_is_applied_without_a_settle(
    store: Store, proxy: Proxy, admin: redis.Redis
) -> None:
    """This is the control case for the tests below."""
    session = store.open_session(60.0, "me")
    send_delayed_commit(store, proxy, session)
    assert store.read("vm") == NOTHING
    deliver_delayed_commit(proxy, admin)
    assert store.read("vm").value == b"late"


def test_delayed_commit_is_rejected_after_a_settle(
    connect: Connect, redis_server: RedisServer, admin: redis.Redis
) -> None:
    """Another session creates and deletes the VM's value before the commit arrives."""
    direct = connect()
    other_session = direct.open_session(60.0, "you")
    for iteration in range(20):
        with Proxy((redis_server.host, redis_server.port)) as proxy:
            store = connect(f"redis://{proxy.address}/0", timeout=TIMEOUT)
            session = store.open_session(60.0, "me")
            send_delayed_commit(store, proxy, session)
            store.settle(session)
            between = direct.commit("vm", ABSENT, b"%d" % iteration, other_session, ())
            assert isinstance(between, Committed)
            assert isinstance(
                direct.commit("vm", between.version, None, other_session, ()), Committed
            )
            deliver_delayed_commit(proxy, admin)
            assert direct.read("vm") == NOTHING
            store.close()


def test_settle_with_a_lost_reply_takes_effect_once(
    store: Store, proxy: Proxy, admin: redis.Redis, fresh_namespace: str
) -> None:
    """The client learns the new number from a repeated settle or from a rejected commit."""
    session = store.open_session(60.0, "me")
    for iteration in range(1, 6):
        proxy.drop_next_reply(to=SETTLE.digest.encode())
        assert failed(lambda: store.settle(session)).unanswered
        assert settle_number(admin, fresh_namespace, session) == iteration + 1
        if iteration % 2:
            store.settle(session)
            assert settle_number(admin, fresh_namespace, session) == iteration + 1
        else:
            assert store.commit(f"vm-{iteration}", ABSENT, b"x", session, ()) == Settled()
        assert isinstance(store.commit(f"vm-{iteration}", ABSENT, b"x", session, ()), Committed)


def test_settled_session_keeps_its_ttl_and_owner(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    session = store.open_session(TTL, "ctl-a: \N{SNOWMAN}")
    key = f"distjob:{{{fresh_namespace}}}:session:{session}"
    for _ in range(3):
        store.settle(session)
    assert settle_number(admin, fresh_namespace, session) == 4
    assert 0 < int(admin.pttl(key)) <= 1000 * TTL  # type: ignore[arg-type]
    stored: Any = admin.get(key)
    assert stored.decode().endswith(":ctl-a: \N{SNOWMAN}")
    assert store.keep_alive(session)
    store.close_session(session)
    assert not admin.exists(key)


def test_client_learns_the_settle_number_from_a_rejected_commit(connect: Connect) -> None:
    """Two stores commit for one session. An ended author gets `Gone`, not `Settled`."""
    store, other = connect(), connect()
    session = store.open_session(TTL, "me")
    store.settle(session)
    assert other.commit("vm", ABSENT, b"x", session, ("no such session",)) == Settled()
    assert other.commit("vm", ABSENT, b"x", session, ("no such session",)) == Gone(
        frozenset({"no such session"})
    )
    assert isinstance(other.commit("vm", ABSENT, b"x", session, ()), Committed)
    other.settle(session)  # increases the number again
    # 77 is an arbitrary wrong version.
    assert store.commit("other", 77, b"x", session, ()) == Settled()  # takes precedence over Stale
    store.close_session(session)
    assert store.commit("vm", ABSENT, b"x", session, ()) == Gone(frozenset({session}))


def test_next_commit_restores_a_settle_lost_in_a_fail_over(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store, other = connect(), connect()
    session = store.open_session(TTL, "me")
    key = f"distjob:{{{fresh_namespace}}}:session:{session}"
    before: Any = admin.get(key)
    store.settle(session)
    store.settle(session)
    # Restore the old settle number, as a fail-over to a lagging replica would.
    admin.set(key, before, keepttl=True)
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)
    assert settle_number(admin, fresh_namespace, session) == 3
    assert other.commit("other", ABSENT, b"early", session, ()) == Settled()
    admin.set(key, before, keepttl=True)
    store.settle(session)
    assert settle_number(admin, fresh_namespace, session) == 4
    assert 0 < int(admin.pttl(key)) <= 1000 * TTL  # type: ignore[arg-type]


def test_concurrent_settles_and_commits_on_asyncio(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def main() -> None:
        store: Any = await open_async_store(RedisSettings(url=redis_server.url), fresh_namespace)
        # Asserts that each commit succeeds, if necessary when resent after `Settled`, and that at
        # least one got `Settled`.
        await commit_while_settling(store)

    asyncio.run(main())


def test_script_rejects_a_late_commit_with_the_current_number(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    """`Settled` takes precedence over every other refusal, unless the author's session ended."""
    store = open_blocking_store(RedisSettings(url=redis_server.url), fresh_namespace)
    source = connection_of(store)
    session = store.open_session(TTL, "me")
    # The commit also has a wrong version (77), and wakes a session that does not exist.
    early = source._layout.commit_args("vm", 77, b"x", (session, "no such session"))
    store.settle(session)
    # `run_sync` runs a coroutine synchronously. [-1, 2] means "settled; the number is now 2".
    assert run_sync(source.router.run_script(COMMIT, *early)) == [-1, 2]
    store.close_session(session)
    # [0] means that the author's session has ended.
    assert run_sync(source.router.run_script(COMMIT, *early)) == [0]
    store.close()
