"""Contract tests that check a store's behaviour against the claims in its `Guarantees`.

``reach`` says who can share the store: one process, one host or the network. ``grace`` is the most
seconds by which a session may outlive its TTL.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
A value of None deletes the VM's value.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from distjob._util import clock
from distjob.errors import RecordError
from distjob.store import ABSENT, Committed, Ended, Guarantees, Store, Versioned
from distjob.testing.contract.helpers import (
    EVENT_TIMEOUT,
    TTL,
    Connect,
    Receiving,
    committed,
    increment,
    last_seen_alive,
    try_until,
)

_READ_VERSION_SCRIPT = """
import json, sys
from distjob.config import load, open_backend
store = open_backend(load(json.loads(sys.argv[1])))
print(store.read("vm").version)
store.close()
"""
_OPEN_SESSION_SCRIPT = """
import json, os, sys
from distjob._util import clock
from distjob.config import load, open_backend
store = open_backend(load(json.loads(sys.argv[1])))
print(clock.monotonic(), store.open_session(float(sys.argv[2]), "dies"), flush=True)
sys.stdin.read()
os._exit(0)
"""


TESTED_BY = {
    "reach": "test_value_is_visible_to_another_process",
    "wakes": "test_push_store_delivers_wake_ups_without_polling",
    "ends": "test_watcher_receives_ended_when_session_is_closed",
    "durable": "test_durable_store_keeps_values_and_versions_after_restart",
    "versions_survive_loss": "test_versions_keep_increasing_after_data_loss",
    "versions": "test_versions_increase_across_vms_clients_and_removals",
    "failover": "test_store_keeps_working_after_failover",
    "pauses": "test_lost_writes_pause_grants_and_do_not_lower_versions",
    "shortest_ttl": "test_session_without_renewal_expires_permanently",
    "grace": "test_session_of_killed_process_expires_within_ttl_plus_grace",
    "idle": "test_idle_vm_leaves_only_the_declared_entries",
    "largest_value": "test_value_above_size_limit_is_refused",
    "placement": "test_all_clients_get_the_same_placement",
    "ranges": "test_range_commit_compares_the_version",
}
"""The main test of each field of `Guarantees`."""
NOT_TESTED = {
    "durable_with": "it is text for operators; the fixture `restart` must apply that setting",
}
"""The reason for each other field."""


class Claims:
    """Tests for the fields of `Guarantees`. A test is skipped if its claim is not made.

    The fixtures come from `StoreContract`. ``own_session`` is the id of a live session on
    ``store``, and ``asked`` counts the server's requests.
    """

    @pytest.mark.parametrize(
        "field", [f for f in Guarantees.__struct_fields__ if f not in TESTED_BY]
    )
    def test_guarantee_without_a_test_is_reported(self, field: str) -> None:
        assert field in NOT_TESTED, "add a test for this field of Guarantees, or a reason"
        pytest.skip(f"`{field}` has no test: {NOT_TESTED[field]}")

    def test_all_clients_get_the_same_placement(self, store: Store, connect: Connect) -> None:
        """Otherwise two clients would look for one VM in different shards."""
        assert connect().guarantees.placement == store.guarantees.placement

    def test_value_is_visible_to_another_process(
        self, store: Store, own_session: str, settings: Mapping[str, Any] | None
    ) -> None:
        """Access from other hosts depends on the server's setup and is not tested."""
        if store.guarantees.reach == "process":
            pytest.skip("the store's `reach` is one process")
        assert settings is not None, "the store claims reach: override the fixture `settings`"
        version = committed(store, "vm", b"x", own_session)
        command = [sys.executable, "-c", _READ_VERSION_SCRIPT, json.dumps(settings)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
        assert int(result.stdout) == version

    def test_durable_store_keeps_values_and_versions_after_restart(
        self, connect: Connect, restart: Callable[[], None] | None
    ) -> None:
        store = connect()
        if not store.guarantees.durable:
            pytest.skip("the store does not claim `durable`")
        assert restart is not None, "the store claims `durable`: override the fixture `restart`"
        own_session = store.open_session(TTL, "me")
        versions = {
            f"vm-{n}": committed(store, f"vm-{n}", b"%d" % n, own_session) for n in range(20)
        }
        last = committed(store, "vm-0", None, own_session)
        del versions["vm-0"]
        store.close()
        restart()
        reopened = connect()
        assert {vm: reopened.read(vm).version for vm, _ in reopened.scan()} == versions
        assert committed(reopened, "vm-0", b"x", reopened.open_session(TTL, "me")) > last

    def test_versions_keep_increasing_after_data_loss(
        self, connect: Connect, lose: Callable[[], None] | None
    ) -> None:
        store = connect()
        if not store.guarantees.versions_survive_loss:
            pytest.skip("the store does not claim `versions_survive_loss`")
        assert lose is not None, "the store claims `versions_survive_loss`: override `lose`"
        own_session = store.open_session(TTL, "me")
        last = max(increment(store, "vm", own_session, 50))
        store.close()
        lose()
        reopened = connect()
        assert list(reopened.scan()) == []
        assert not reopened.keep_alive(own_session)
        assert committed(reopened, "vm", b"x", reopened.open_session(TTL, "me")) > last

    def test_store_keeps_working_after_failover(
        self, connect: Connect, fail_over: Callable[[], None] | None
    ) -> None:
        """A store that claims "quorum" failover must also keep all values and sessions."""
        store = connect()
        claimed = store.guarantees.failover
        if claimed == "none":
            pytest.skip("the store claims no `failover`")
        assert fail_over is not None, "the store claims `failover`: override `fail_over`"
        own_session = store.open_session(3 * TTL, "me")
        versions = {
            f"vm-{n}": committed(store, f"vm-{n}", b"%d" % n, own_session) for n in range(10)
        }
        fail_over()
        assert try_until(lambda: store.read("vm-0")) is not None
        if claimed == "quorum":
            assert try_until(lambda: store.keep_alive(own_session))
            assert {vm: store.read(vm).version for vm, _ in store.scan()} == versions
            author = own_session
        else:
            author = try_until(lambda: store.open_session(TTL, "me"))
        version = try_until(lambda: committed(store, "vm-0", b"again", author))
        assert version > versions["vm-0"]
        assert connect().read("vm-0") == Versioned(version=version, value=b"again")

    def test_watcher_receives_ended_when_session_is_closed(self, connect: Connect) -> None:
        store, other = connect(), connect()
        if store.guarantees.ends != "told":  # "told": the store sends `Ended` events
            pytest.skip("the store's `ends` are timed")
        session, watched = store.open_session(TTL, "me"), other.open_session(TTL, "watched")
        assert list(store.receive(session, 0.0)) == []
        assert store.remaining([watched])[watched] > 0
        receiving = Receiving(store, session, EVENT_TIMEOUT)
        other.close_session(watched)
        assert receiving.result() == [Ended(session=watched)]
        assert receiving.seconds < 2
        assert store.remaining([watched]) == {watched: 0.0}

    def test_session_of_killed_process_expires_within_ttl_plus_grace(
        self, store: Store, short: float, settings: Mapping[str, Any] | None
    ) -> None:
        if store.guarantees.reach == "process":
            pytest.skip("the store's `reach` is one process")
        assert settings is not None, "the store claims reach: override the fixture `settings`"
        settings = {"session": {"ttl": max(short, 2.0)}, **settings}
        # On a busy machine the session may expire before the kill; then retry with a longer TTL.
        for ttl in (short, 4 * short, 16 * short):
            command = [sys.executable, "-c", _OPEN_SESSION_SCRIPT, json.dumps(settings), str(ttl)]
            with subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            ) as process:
                assert process.stdout is not None
                try:
                    before_open, _, session = process.stdout.readline().strip().partition(" ")
                    is_alive = store.remaining([session])[session] > 0
                finally:
                    process.kill()
            killed_at = clock.monotonic()
            if is_alive:
                limit = ttl + store.guarantees.grace
                assert (
                    last_seen_alive(store, session, EVENT_TIMEOUT + limit) < killed_at + limit + 1
                )
                return
            assert killed_at - float(before_open) > 0.9 * ttl, "the session ended early"
        raise AssertionError("the machine is too busy: the session expired for every TTL tried")

    def test_idle_vm_leaves_only_the_declared_entries(
        self, store: Store, own_session: str, entries: Callable[[], int] | None
    ) -> None:
        if entries is None:
            assert store.guarantees.reach == "process", "override the fixture `entries`"
            pytest.skip("`idle` has no test without the fixture `entries`")
        committed(store, "vm", None, own_session)
        before = entries()
        for number in range(20):
            committed(store, f"vm-{number}", b"x", own_session)
            committed(store, f"vm-{number}", None, own_session)
        leftover = 20 if store.guarantees.idle == "an empty node" else 0
        assert entries() == before + leftover

    def test_value_above_size_limit_is_refused(self, store: Store, own_session: str) -> None:
        if (largest := store.guarantees.largest_value) is None:
            pytest.skip("the store claims no `largest_value`")
        reply = store.commit("vm", ABSENT, b"x" * largest, own_session, (own_session,))
        assert isinstance(reply, Committed)
        with pytest.raises(RecordError, match="'vm'"):
            store.commit("vm", reply.version, b"x" * (largest + 1), own_session, (own_session,))
        value = b"x" * largest
        assert store.read("vm") == Versioned(version=reply.version, value=value)
        assert store.keep_alive(own_session)

    def test_push_store_delivers_wake_ups_without_polling(
        self, store: Store, own_session: str, asked: Callable[[], int] | None
    ) -> None:
        if store.guarantees.wakes != "push" or store.guarantees.reach == "process":
            pytest.skip("the store polls for `wakes`, or has no server whose requests count")
        assert asked is not None, "the store claims `push`: override the fixture `asked`"
        assert list(store.receive(own_session, 0.0)) == []
        before = asked()
        assert list(store.receive(own_session, 1.0)) == []
        assert asked() - before <= 2
        receiving = Receiving(store, own_session, EVENT_TIMEOUT)
        threading.Event().wait(0.1)
        version = committed(store, "vm", b"x", own_session, own_session)
        assert [getattr(event, "version", 0) for event in receiving.result()] == [version]
