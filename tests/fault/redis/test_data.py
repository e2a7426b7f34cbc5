"""Lost, damaged and foreign data, and servers that are refused at connect.

Versions come from one counter per namespace and serve as fencing tokens, so they must never
decrease.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from distjob.errors import ConfigError, RecordError
from distjob.store import ABSENT, Committed, Gone, Unreadable, Versioned
from distjob_redis.connecting import check_server
from support.backends.data_loss import open_after_data_loss
from support.backends.redis import TTL, Connect, commit_and_wake

if TYPE_CHECKING:
    import redis


def test_flushall_ends_sessions_and_versions_still_increase(
    connect: Connect, admin: redis.Redis
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    last = commit_and_wake(store, session)
    admin.flushall()
    assert not store.keep_alive(session)
    assert store.commit("vm", ABSENT, b"x", session, ()) == Gone(frozenset({session}))
    # `open_after_data_loss` also asserts that the first attempt to open a session is refused.
    assert commit_and_wake(store, open_after_data_loss(store, TTL, "me")) > last


def test_versions_rise_even_when_the_clock_was_set_back(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    # Versions follow the server's clock in microseconds, and this value is far in the future.
    ahead = 1 << 52
    admin.set(f"distjob:{{{fresh_namespace}}}:version", ahead)
    session = store.open_session(TTL, "me")
    assert commit_and_wake(store, session) == ahead + 1
    assert store.commit("vm", ahead + 1, b"x", session, ()) == Committed(ahead + 2)
    assert store.read("vm").version == ahead + 2


@pytest.mark.parametrize("old", [1, 10**15 + 1], ids=["short version", "full-length version"])
def test_append_works_for_a_version_of_any_length(
    connect: Connect, admin: redis.Redis, fresh_namespace: str, old: int
) -> None:
    """The value is modified in place only if the next version has the same number of digits."""
    store = connect()
    session = store.open_session(TTL, "me")
    admin.set(f"distjob:{{{fresh_namespace}}}:vm:vm", b"%d:value" % old)
    appended = store.append("vm", b"line", session)
    assert isinstance(appended, Versioned)
    assert appended.version > old
    # An appended line starts with the version that it was appended to.
    assert appended.value == b"value\n%d line" % old
    assert store.read("vm") == appended


def test_versions_rise_after_a_backup_was_restored(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    held = store.commit("vm", ABSENT, b"held", session, ())
    assert isinstance(held, Committed)
    keys = [key.decode() for key in admin.scan_iter(f"distjob:{{{fresh_namespace}}}:*")]
    backup = {key: admin.dump(key) for key in keys if ":session:" not in key}
    assert 0 < len(backup) < len(keys)  # sessions in a backup have expired by the restore
    assert store.commit("vm", held.version, None, session, ()) != held
    last = commit_and_wake(store, session)
    for key in admin.scan_iter(f"distjob:{{{fresh_namespace}}}:*"):
        admin.delete(key)
    for key, value in backup.items():
        admin.restore(key, 0, value)
    assert not store.keep_alive(session)
    assert store.read("vm").value == b"held"
    successor = store.open_session(TTL, "heir")
    after = store.commit("vm", held.version, b"x", successor, ())
    assert isinstance(after, Committed)
    assert after.version > last


def test_idle_vm_leaves_no_keys(connect: Connect, admin: redis.Redis, fresh_namespace: str) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    for number in range(20):
        reply = store.commit(f"vm-{number}", ABSENT, b"x", session, (session,))
        assert isinstance(reply, Committed)
        store.commit(f"vm-{number}", reply.version, None, session, (session,))
    store.close_session(session)
    prefix = f"distjob:{{{fresh_namespace}}}:"
    kept = {key.decode() for key in admin.scan_iter(f"{prefix}*", count=1000)}
    assert kept == {f"{prefix}{key}" for key in ("version", "format", "identity", "epoch")}


def test_script_is_resent_after_script_flush(connect: Connect, admin: redis.Redis) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    admin.script_flush()
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_foreign_data_in_a_vm_key_raises_record_error(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    prefix = f"distjob:{{{fresh_namespace}}}:vm:"
    corruptions: dict[str, Callable[[str], object]] = {
        "text": lambda key: admin.set(key, b"no version"),
        "list": lambda key: admin.lpush(key, b"x"),
    }
    for vm, corrupt in corruptions.items():
        corrupt(f"{prefix}{vm}")
        with pytest.raises(RecordError, match=f"'{vm}'"):
            store.read(vm)
        with pytest.raises(RecordError, match=f"'{vm}'"):
            store.commit(vm, ABSENT, b"x", session, ())
        store.commit("other", ABSENT, b"x", session, ())
        found = dict(store.scan())
        assert isinstance(found.pop(vm), Unreadable)
        assert found == {"other": store.read("other")}
        store.commit("other", found["other"].version, None, session, ())
        admin.delete(f"{prefix}{vm}")
    assert list(store.scan()) == []


@pytest.mark.parametrize("counter", ["", "x", "-1", "1e3", str(2**53), "9" * 30, "nan", "inf"])
def test_a_damaged_version_counter_is_refused(
    connect: Connect, admin: redis.Redis, fresh_namespace: str, counter: str
) -> None:
    """A version that does not increase would repeat a fencing token."""
    store = connect()
    session = store.open_session(TTL, "me")
    admin.set(f"distjob:{{{fresh_namespace}}}:version", counter)
    with pytest.raises(RecordError, match="version counter"):
        store.commit("vm", ABSENT, b"x", session, ())
    assert store.read("vm").value is None


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_an_evicting_policy_is_refused(
    connect: Connect, configure_server: Callable[..., None], policy: str
) -> None:
    configure_server(maxmemory_policy=policy)
    connect()  # without maxmemory nothing is ever evicted
    configure_server(maxmemory="1gb")
    with pytest.raises(ConfigError, match=f"{policy}.*noeviction"):
        connect()


@pytest.mark.parametrize(
    ("info", "message"),
    [
        ({"redis_version": "6.0.16"}, r"6\.0\.16.*6\.2"),
        ({"role": "slave", "master_host": "prime", "master_port": 1}, "replica of prime:1"),
        ({"cluster_enabled": 1}, "Cluster"),
        ({"role": "sentinel", "redis_mode": "sentinel"}, "is a sentinel"),
        ({"role": "sentinel", "server_mode": "sentinel"}, "is a sentinel"),  # Valkey 9
    ],
)
def test_unsuitable_server_is_refused(info: dict[str, object], message: str) -> None:
    good = {"redis_version": "6.2.0", "role": "master", "aof_enabled": 1}
    check_server(good, "here")
    with pytest.raises(ConfigError, match=message):
        check_server(good | info, "here")


def test_missing_append_only_file_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "distjob.redis"):
        check_server({"redis_version": "7.2.4", "role": "master", "aof_enabled": 0}, "here")
    assert "has no append-only file" in caplog.text
    assert "run 'distjob doctor'" in caplog.text  # a bare "set appendonly yes" loses the data
