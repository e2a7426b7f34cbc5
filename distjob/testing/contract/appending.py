"""Contract tests for `Store.append`, which adds a log entry (a line) to the end of a value.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``committed(store, vm, value, author, *wake)`` overwrites a value and returns its new version.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
A value of None deletes the VM's value.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob.store import ABSENT, Committed, Gone, Stale, Store, Versioned
from distjob.testing.contract.helpers import TTL, Connect, committed


def log_entries(value: bytes | None) -> list[bytes]:
    """Return the log entries that were appended to ``value``, without their version prefixes."""
    _, *lines = (value or b"").split(b"\n")
    return [line.split(b" ", 1)[1] for line in lines]


def append(store: Store, vm: str, line: bytes, author: str) -> Versioned:
    """Append ``line``, assert that the store accepted it, and return the resulting value."""
    result = store.append(vm, line, author)
    assert isinstance(result, Versioned), result
    return result


class Appending:
    """An append never conflicts. The next commit must have read all entries, and replaces them.

    The fixtures come from `StoreContract`. ``own_session`` is the id of a live session on
    ``store``.
    """

    @pytest.fixture
    def old_value(self, store: Store, own_session: str) -> Versioned:
        """Commit a value for "vm" and return it."""
        return Versioned(committed(store, "vm", b"old", own_session), b"old")

    def test_append_adds_entry_after_value_and_increases_version(
        self, store: Store, connect: Connect, own_session: str
    ) -> None:
        other = connect()
        other_session = other.open_session(TTL, "you")
        first = committed(store, "vm", b"one", own_session)
        second = append(store, "vm", b"a line", own_session)
        assert second == Versioned(second.version, b"one\n%d a line" % first)
        assert second.version > first
        third = append(other, "vm", b"{}", other_session)
        assert third == Versioned(third.version, b"one\n%d a line\n%d {}" % (first, first))
        assert third.version > second.version
        for reader in (store, other):
            assert reader.read("vm") == third
            assert dict(reader.scan()) == {"vm": third}

    def test_append_to_absent_vm_does_nothing(self, store: Store, own_session: str) -> None:
        assert store.append("vm", b"a line", own_session) == Versioned(ABSENT, None)
        assert store.read("vm") == Versioned(ABSENT, None)
        assert list(store.scan()) == []

    def test_commit_with_version_from_before_append_is_stale(
        self, store: Store, own_session: str
    ) -> None:
        first = committed(store, "vm", b"one", own_session)
        for line in (b"a", b"b"):
            result = append(store, "vm", line, own_session)
            for value in (b"two", None):
                assert store.commit("vm", first, value, own_session, ()) == Stale(
                    result.version, result.value
                )
            first = result.version
        reply = store.commit("vm", first, b"two", own_session, (own_session,))
        assert isinstance(reply, Committed)
        assert reply.version > first
        assert store.read("vm") == Versioned(reply.version, b"two")

    def test_removing_value_removes_its_entries(self, store: Store, own_session: str) -> None:
        for _ in range(2):
            committed(store, "vm", b"one", own_session)
            result = append(store, "vm", b"a line", own_session)
            assert log_entries(result.value) == [b"a line"]
            assert isinstance(store.commit("vm", result.version, None, own_session, ()), Committed)
            assert store.read("vm") == Versioned(ABSENT, None)
            assert list(store.scan()) == []

    def test_append_by_ended_session_is_refused(
        self, store: Store, connect: Connect, old_value: Versioned
    ) -> None:
        other = connect()
        gone = other.open_session(TTL, "gone")
        other.close_session(gone)
        assert other.append("vm", b"a line", gone) == Gone(frozenset({gone}))
        assert store.read("vm") == old_value

    def test_vms_with_common_name_prefix_keep_separate_entries(
        self, store: Store, own_session: str
    ) -> None:
        names = ("a", "a\0", "a/", "a/b", "a0", "a\0b", "a:b", "%", "a" * 255)
        for name in names:
            committed(store, name, b"of", own_session)
        for name in names:
            store.append(name, name.encode().hex().encode(), own_session)
        result = {name: store.read(name) for name in names}
        assert dict(store.scan()) == result
        for name in names:
            assert log_entries(result[name].value) == [name.encode().hex().encode()]
        for name in names[::2]:
            assert isinstance(
                store.commit(name, result.pop(name).version, None, own_session, ()), Committed
            )
        assert dict(store.scan()) == result

    def test_concurrent_appends_are_neither_lost_nor_duplicated(self, connect: Connect) -> None:
        """Eight threads append while the main thread consumes the entries by compare-and-set."""
        stores = [connect() for _ in range(3)]
        sessions = [store.open_session(60.0, "many") for store in stores]
        version = committed(stores[0], "vm", b"", sessions[0])

        def write(number: int) -> None:
            store, own_session = stores[1 + number % 2], sessions[1 + number % 2]
            for count in range(20):
                line = b"%d.%d" % (number, count)
                result = append(store, "vm", line, own_session)
                assert log_entries(result.value).count(line) <= 1  # 0 if it was already consumed

        consumed: list[bytes] = []
        with ThreadPoolExecutor(8) as pool:
            futures = [pool.submit(write, number) for number in range(8)]
            done = False
            while not done:
                done = all(future.done() for future in futures)
                result = stores[0].read("vm")
                assert result.version >= version
                version = result.version
                reply = stores[0].commit("vm", version, b"", sessions[0], ())
                if isinstance(reply, Committed):
                    consumed += log_entries(result.value)
                done = done and isinstance(reply, Committed)
            for future in futures:
                future.result()
        assert len(consumed) == len({*consumed}) == 160
        for number in range(8):
            thread_entries = [line for line in consumed if line.startswith(b"%d." % number)]
            assert thread_entries == [b"%d.%d" % (number, count) for count in range(20)]
