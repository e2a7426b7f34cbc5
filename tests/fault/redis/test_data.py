"""Data that is lost, spoiled, or in the way; servers that can't be used."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

import pytest

from distjob.errors import ConfigError, RecordError
from distjob.store import ABSENT, Committed, Gone, Unreadable, Versioned
from distjob_redis.connecting import check_server
from support.backends.data_loss import open_after_data_loss
from support.backends.redis import TTL, Connect, commit_waking

if TYPE_CHECKING:
    import redis


def test_flushall(connect: Connect, admin: redis.Redis) -> None:
    store = connect()
    me = store.open_session(TTL, "me")
    last = commit_waking(store, me)
    admin.flushall()
    assert not store.keep_alive(me)
    assert store.commit("vm", ABSENT, b"x", me, ()) == Gone(frozenset({me}))
    assert commit_waking(store, open_after_data_loss(store, TTL, "me")) > last


def test_versions_rise_even_when_the_clock_was_set_back(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    ahead = 1 << 52
    admin.set(f"distjob:{{{fresh_namespace}}}:version", ahead)
    me = store.open_session(TTL, "me")
    assert commit_waking(store, me) == ahead + 1
    assert store.commit("vm", ahead + 1, b"x", me, ()) == Committed(ahead + 2)
    assert store.read("vm").version == ahead + 2


@pytest.mark.parametrize("old", [1, 10**15 + 1], ids=["of a clock at 1970", "as long as today's"])
def test_a_line_is_put_behind_a_value_whatever_its_version(
    connect: Connect, admin: redis.Redis, fresh_namespace: str, old: int
) -> None:
    """It is changed in its place if the next version has as many digits."""
    store = connect()
    me = store.open_session(TTL, "me")
    admin.set(f"distjob:{{{fresh_namespace}}}:vm:vm", b"%d:value" % old)
    put = store.append("vm", b"line", me)
    assert isinstance(put, Versioned)
    assert put.version > old
    assert put.value == b"value\n%d line" % old
    assert store.read("vm") == put


def test_versions_rise_after_a_backup_was_restored(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    me = store.open_session(TTL, "me")
    held = store.commit("vm", ABSENT, b"held", me, ())
    assert isinstance(held, Committed)
    keys = [key.decode() for key in admin.scan_iter(f"distjob:{{{fresh_namespace}}}:*")]
    backup = {key: admin.dump(key) for key in keys if ":session:" not in key}
    assert 0 < len(backup) < len(keys)  # a session that was in it has expired when it is restored
    assert store.commit("vm", held.version, None, me, ()) != held
    last = commit_waking(store, me)
    for key in admin.scan_iter(f"distjob:{{{fresh_namespace}}}:*"):
        admin.delete(key)
    for key, value in backup.items():
        admin.restore(key, 0, value)
    assert not store.keep_alive(me)
    assert store.read("vm").value == b"held"
    heir = store.open_session(TTL, "heir")
    after = store.commit("vm", held.version, b"x", heir, ())
    assert isinstance(after, Committed)
    assert after.version > last


def test_an_idle_vm_leaves_nothing(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    me = store.open_session(TTL, "me")
    for number in range(20):
        reply = store.commit(f"vm-{number}", ABSENT, b"x", me, (me,))
        assert isinstance(reply, Committed)
        store.commit(f"vm-{number}", reply.version, None, me, (me,))
    store.close_session(me)
    prefix = f"distjob:{{{fresh_namespace}}}:"
    kept = {key.decode() for key in admin.scan_iter(f"{prefix}*", count=1000)}
    assert kept == {f"{prefix}{key}" for key in ("version", "format", "identity", "epoch")}


def test_a_forgotten_script_is_sent_again(connect: Connect, admin: redis.Redis) -> None:
    store = connect()
    me = store.open_session(TTL, "me")
    admin.script_flush()
    assert isinstance(store.commit("vm", ABSENT, b"x", me, ()), Committed)


def test_keys_of_others_are_a_record_error(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    store = connect()
    me = store.open_session(TTL, "me")
    prefix = f"distjob:{{{fresh_namespace}}}:vm:"
    spoil: dict[str, Callable[[str], object]] = {
        "text": lambda key: admin.set(key, b"no version"),
        "list": lambda key: admin.lpush(key, b"x"),
    }
    for vm, spoilt in spoil.items():
        spoilt(f"{prefix}{vm}")
        with pytest.raises(RecordError, match=f"'{vm}'"):
            store.read(vm)
        with pytest.raises(RecordError, match=f"'{vm}'"):
            store.commit(vm, ABSENT, b"x", me, ())
        store.commit("other", ABSENT, b"x", me, ())
        found = dict(store.scan())
        assert isinstance(found.pop(vm), Unreadable)
        assert found == {"other": store.read("other")}
        store.commit("other", found["other"].version, None, me, ())
        admin.delete(f"{prefix}{vm}")
    assert list(store.scan()) == []


@pytest.mark.parametrize("counter", ["", "x", "-1", "1e3", str(2**53), "9" * 30, "nan", "inf"])
def test_a_damaged_version_counter_is_refused(
    connect: Connect, admin: redis.Redis, fresh_namespace: str, counter: str
) -> None:
    """A version that does not rise would be a token that was given out already."""
    store = connect()
    me = store.open_session(TTL, "me")
    admin.set(f"distjob:{{{fresh_namespace}}}:version", counter)
    with pytest.raises(RecordError, match="version counter"):
        store.commit("vm", ABSENT, b"x", me, ())
    assert store.read("vm").value is None


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_an_evicting_policy_is_refused(
    connect: Connect, configured: Callable[..., None], policy: str
) -> None:
    configured(maxmemory_policy=policy)
    connect()  # without maxmemory nothing is ever evicted
    configured(maxmemory="1gb")
    with pytest.raises(ConfigError, match=f"{policy}.*noeviction"):
        connect()


@pytest.mark.parametrize(
    ("facts", "said"),
    [
        ({"redis_version": "6.0.16"}, r"6\.0\.16.*6\.2"),
        ({"role": "slave", "master_host": "prime", "master_port": 1}, "replica of prime:1"),
        ({"cluster_enabled": 1}, "Cluster"),
        ({"role": "sentinel", "redis_mode": "sentinel"}, "is a sentinel"),
        ({"role": "sentinel", "server_mode": "sentinel"}, "is a sentinel"),  # Valkey 9
    ],
)
def test_servers_that_cannot_be_used(facts: dict[str, object], said: str) -> None:
    good = {"redis_version": "6.2.0", "role": "master", "aof_enabled": 1}
    check_server(good, "here")
    with pytest.raises(ConfigError, match=said):
        check_server(good | facts, "here")


def test_no_append_only_file_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "distjob.redis"):
        check_server({"redis_version": "7.2.4", "role": "master", "aof_enabled": 0}, "here")
    assert "appendonly" in caplog.text
