"""Contract tests for values and versions: `commit`, `read` and `scan`, also under concurrency.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
A value of None deletes the VM's value.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob.store import ABSENT, Committed, Stale, Store, Versioned, Woken
from distjob.testing.contract.helpers import (
    EVENT_TIMEOUT,
    TTL,
    Connect,
    committed,
    increment,
    receive_woken,
)

UNUSUAL_NAMES = (
    "a", "A", "a ", " a", "a\0", "a\0\0", "\0a", "a\nb", "a\rb", "\t", "/", "a/b", "../a", ".",
    "..", "*", "a*", "[a]", "{a}", "{a}b", "a:b", "a%b", "a_b", "\\", '"',
    "'; DROP TABLE record; --",
    "\N{SNOWMAN}", "\N{PILE OF POO}", "e\N{COMBINING ACUTE ACCENT}",
    "\N{LATIN SMALL LETTER E WITH ACUTE}", "x" * 256, "x" * 255 + "y",
    "\N{PILE OF POO}" * 63 + "abc",
)  # fmt: skip
UNUSUAL_VALUES = (b"", b"\0", b"0", b"None", bytes(range(256)), b"\xff\xfe", b"x" * 1_000_000)


class Values:
    """A store offers compare-and-set on opaque bytes, with versions that increase across VMs.

    The fixtures come from `StoreContract`. ``own_session`` is the id of a live session on
    ``store``.
    """

    def test_read_of_unknown_vm_returns_absent(self, store: Store) -> None:
        assert store.read("vm") == Versioned(version=ABSENT, value=None)

    def test_first_commit_is_visible_to_all_clients(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        reply = store.commit("vm", ABSENT, b"one", own_session, ())
        assert isinstance(reply, Committed)
        assert reply.version > ABSENT
        for reader in (store, connect()):
            assert reader.read("vm") == Versioned(version=reply.version, value=b"one")

    def test_commit_with_current_version_replaces_value(
        self, store: Store, own_session: str
    ) -> None:
        first = committed(store, "vm", b"one", own_session)
        reply = store.commit("vm", first, b"two", own_session, ())
        assert isinstance(reply, Committed)
        assert reply.version > first
        assert store.read("vm") == Versioned(version=reply.version, value=b"two")

    def test_commit_with_wrong_version_returns_stale_with_current_value(
        self, store: Store, own_session: str
    ) -> None:
        first = committed(store, "vm", b"one", own_session)
        second = committed(store, "vm", b"two", own_session)
        for expected in (ABSENT, first, second + 1):
            for value in (b"three", None):
                reply = store.commit("vm", expected, value, own_session, ())
                assert reply == Stale(version=second, value=b"two")
        assert store.read("vm") == Versioned(version=second, value=b"two")

    def test_commit_with_version_on_absent_vm_returns_stale(
        self, store: Store, own_session: str
    ) -> None:
        assert store.commit("vm", 7, b"one", own_session, ()) == Stale(version=ABSENT, value=None)
        assert store.commit("vm", 7, None, own_session, ()) == Stale(version=ABSENT, value=None)
        assert list(store.scan()) == []

    def test_commit_of_none_removes_value(self, store: Store, own_session: str) -> None:
        first = committed(store, "vm", b"one", own_session)
        reply = store.commit("vm", first, None, own_session, ())
        assert isinstance(reply, Committed)
        assert reply.version > first
        assert store.read("vm") == Versioned(version=ABSENT, value=None)
        assert list(store.scan()) == []
        assert store.commit("vm", first, b"x", own_session, ()) == Stale(version=ABSENT, value=None)
        assert store.commit("vm", reply.version, b"x", own_session, ()) == Stale(
            version=ABSENT, value=None
        )

    def test_commit_of_none_on_absent_vm_gets_new_version(
        self, store: Store, own_session: str
    ) -> None:
        first = committed(store, "vm", b"one", own_session)
        reply = store.commit("other", ABSENT, None, own_session, ())
        assert isinstance(reply, Committed)
        assert reply.version > first
        assert store.read("other") == Versioned(version=ABSENT, value=None)

    def test_versions_increase_across_vms_clients_and_removals(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        other = connect()
        other_session = other.open_session(TTL, "you")
        versions: list[tuple[str, int]] = []
        for value in (b"x", None, b"x", b"x", None):
            for vm in ("vm-1", "vm-2"):
                versions.append((vm, committed(store, vm, value, own_session)))
                versions.append((vm, committed(other, vm, value, other_session)))
        per_shard = store.guarantees.versions == "shard"
        groups = [("vm-1",), ("vm-2",)] if per_shard else [("vm-1", "vm-2")]
        for group in groups:
            group_versions = [version for vm, version in versions if vm in group]
            assert group_versions == sorted(set(group_versions))

    @pytest.mark.parametrize("value", UNUSUAL_VALUES, ids=lambda value: repr(value[:10]))
    def test_unusual_value_is_returned_unchanged(
        self, store: Store, own_session: str, value: bytes
    ) -> None:
        version = committed(store, "vm", value, own_session, own_session)
        assert store.read("vm") == Versioned(version=version, value=value)
        assert dict(store.scan()) == {"vm": Versioned(version=version, value=value)}
        assert store.commit("vm", ABSENT, b"?", own_session, ()) == Stale(
            version=version, value=value
        )
        woken = receive_woken(store, own_session, version)[-1]
        assert woken.vm == "vm"
        assert woken.value in (value, None)

    def test_unusual_vm_names_do_not_collide(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        expected = {}
        for name in UNUSUAL_NAMES:
            reply = store.commit(name, ABSENT, name.encode(), own_session, ())
            assert isinstance(reply, Committed), name
            expected[name] = Versioned(version=reply.version, value=name.encode())
        for reader in (store, connect()):
            assert {name: reader.read(name) for name in UNUSUAL_NAMES} == expected
            assert dict(reader.scan()) == expected
        for name, previous in expected.items():  # one at a time, because wake-ups may be merged
            version = committed(store, name, b"woken", own_session, own_session)
            assert version > previous.version
            woken = receive_woken(store, own_session, version, name)
            assert {event.vm for event in woken} <= set(UNUSUAL_NAMES)
            assert woken[-1] == Woken(vm=name, version=version, value=b"woken")

    def test_scan_returns_each_value_once(self, store: Store, own_session: str) -> None:
        for number in range(500):
            store.commit(f"vm-{number}", ABSENT, b"%d" % number, own_session, ())
            # on a busy machine the loop can outlast the TTL
            assert number % 100 or store.keep_alive(own_session)
        committed(store, "vm-0", None, own_session)
        entries = list(store.scan())
        assert len(entries) == 499
        assert {vm: value.value for vm, value in entries if isinstance(value, Versioned)} == {
            f"vm-{number}": b"%d" % number for number in range(1, 500)
        }

    def test_scan_returns_all_vms_while_values_are_removed(
        self, store: Store, own_session: str
    ) -> None:
        for number in range(300):
            store.commit(f"vm-{number:03}", ABSENT, b"", own_session, ())
            assert number % 100 or store.keep_alive(own_session)
        seen = set()
        for vm, _ in store.scan():
            committed(store, vm, None, own_session)
            seen.add(vm)
            assert len(seen) % 100 or store.keep_alive(own_session)
        assert len(seen) == 300
        assert list(store.scan()) == []

    # Concurrent commits

    @pytest.fixture
    def restless(self) -> Iterator[None]:
        """Make threads switch 1,000 times more often, so that races appear quickly."""
        before = sys.getswitchinterval()
        sys.setswitchinterval(5e-6)
        yield
        sys.setswitchinterval(before)

    @pytest.mark.usefixtures("restless")
    @pytest.mark.parametrize("clients", [8, 2, 1])
    def test_concurrent_increments_are_not_lost(self, connect: Connect, clients: int) -> None:
        stores = [connect() for _ in range(clients)]
        sessions = [store.open_session(60.0, "counter") for store in stores]
        with ThreadPoolExecutor(8) as pool:
            futures = [
                pool.submit(increment, stores[n % clients], "vm", sessions[n % clients], 50)
                for n in range(8)
            ]
            versions = [future.result() for future in futures]
        assert stores[0].read("vm").value == b"400"
        assert all(thread_versions == sorted(thread_versions) for thread_versions in versions)
        assert len({version for thread_versions in versions for version in thread_versions}) == 400

    @pytest.mark.usefixtures("restless")
    def test_exactly_one_concurrent_commit_succeeds(self, connect: Connect) -> None:
        stores = [connect() for _ in range(4)]
        sessions = [store.open_session(TTL, "racer") for store in stores]
        barrier = threading.Barrier(4)

        def race(number: int) -> list[bool]:
            won = []
            for vm in range(25):
                barrier.wait(EVENT_TIMEOUT)
                reply = stores[number].commit(f"vm-{vm}", ABSENT, b"x", sessions[number], ())
                won.append(isinstance(reply, Committed))
            return won

        with ThreadPoolExecutor(4) as pool:
            winners = list(zip(*pool.map(race, range(4)), strict=True))
        assert [sum(won) for won in winners] == [1] * 25
