"""Contract tests for `distjob.ranges`. They are skipped for a store without ranges."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol, cast

import pytest

from distjob.errors import BackendUnavailable
from distjob.ranges import Page, Ranges, Stage
from distjob.store import ABSENT, Committed, Entry, Gone, Marked, Stale, Store, Versioned
from distjob.testing.contract.helpers import TTL, Connect, committed
from distjob.testing.contract.values import UNUSUAL_NAMES, UNUSUAL_VALUES

NO_VALUE = Versioned(ABSENT, None)


class RangeStore(Store, Ranges, Protocol):
    """A store with ranges."""


def with_ranges(store: Store) -> RangeStore:
    """Return ``store``, or skip the test if it has no ranges."""
    if not store.guarantees.ranges:
        pytest.skip("this store has no ranges")
    return cast("RangeStore", store)


def put(store: RangeStore, range_: str, name: str, value: bytes | None, author: str) -> Versioned:
    """Overwrite a value that no other client changes, and return it with its new version."""
    reply = store.commit_range(range_, name, store.read_range(range_, name).version, value, author)
    assert isinstance(reply, Committed), reply
    return Versioned(reply.version, value)


def list_all(store: RangeStore, range_: str, limit: int = 100) -> list[Entry]:
    """Return the entries of all pages of a range."""
    page = store.list_range(range_, "", limit)
    entries = list(page.entries)
    while page.cursor:
        page = store.list_range(range_, page.cursor, limit)
        entries += page.entries
    return entries


class RangeValues:
    """Values in ranges, their listing, and the stage. The fixtures come from `StoreContract`."""

    @pytest.fixture
    def ranged(self, store: Store) -> RangeStore:
        """Return ``store``, or skip the test if it has no ranges."""
        return with_ranges(store)

    @pytest.fixture
    def make_unmigrated(self) -> Callable[[], None] | None:
        """Return a function that creates this test's namespace at the first `Stage`.

        It is called before the first ``connect``.
        """
        return None

    def test_range_commit_compares_the_version(self, ranged: RangeStore, own_session: str) -> None:
        assert ranged.read_range("r", "a") == NO_VALUE
        first = put(ranged, "r", "a", b"one", own_session)
        assert ranged.read_range("r", "a") == first
        stale = ranged.commit_range("r", "a", ABSENT, b"two", own_session)
        assert stale == Stale(first.version, b"one")
        assert isinstance(stale, Stale)
        second = ranged.commit_range("r", "a", stale.version, b"two", own_session)
        assert isinstance(second, Committed)
        for value in (b"three", None):
            reply = ranged.commit_range("r", "a", first.version, value, own_session)
            assert reply == Stale(second.version, b"two")
        assert isinstance(
            ranged.commit_range("r", "a", second.version, None, own_session), Committed
        )
        assert ranged.read_range("r", "a") == NO_VALUE
        assert ranged.commit_range("r", "a", second.version, b"x", own_session) == Stale(
            ABSENT, None
        )
        assert isinstance(ranged.commit_range("r", "a", ABSENT, None, own_session), Committed)

    def test_replaced_range_version_never_matches_again(
        self, ranged: RangeStore, own_session: str
    ) -> None:
        versions: list[int] = []
        for value in (b"", b"", None, b"", b"", None, b""):
            current = put(ranged, "r", "a", value, own_session)
            if value is None:
                continue
            for old in versions:
                assert current.version > old
                reply = ranged.commit_range("r", "a", old, b"late", own_session)
                assert reply == Stale(current.version, b"")
            versions.append(current.version)

    def test_range_commit_needs_a_live_author(self, ranged: RangeStore, own_session: str) -> None:
        ended = ranged.open_session(TTL, "ended")
        stored = put(ranged, "r", "a", b"x", ended)
        ranged.close_session(ended)
        for expected in (stored.version, ABSENT):
            assert ranged.commit_range("r", "a", expected, b"y", ended) == Gone(frozenset({ended}))
        assert ranged.commit_range("new", "a", ABSENT, b"y", ended) == Gone(frozenset({ended}))
        assert ranged.read_range("r", "a") == stored
        ranged.settle(own_session)
        put(ranged, "r", "a", b"after a settle", own_session)

    def test_ranges_are_apart_from_each_other_and_from_vms(
        self, ranged: RangeStore, own_session: str
    ) -> None:
        ranges = ("r", "r-", "r-1", "r0", "vm", "format", "z" * 64)
        stored = {
            range_: put(ranged, range_, "a", range_.encode(), own_session) for range_ in ranges
        }
        version = committed(ranged, "a", b"job", own_session)
        assert list(ranged.scan()) == [("a", Versioned(version, b"job"))]
        for range_ in ranges:
            assert dict(list_all(ranged, range_)) == {"a": stored[range_]}
        assert ranged.list_range("unused", "", 10) == Page([], "")

    def test_range_keeps_unusual_names_and_values(
        self, ranged: RangeStore, connect: Connect, own_session: str
    ) -> None:
        replicated = Marked(b"marked")
        replicated.replicated = ranged.guarantees.pauses
        values = {name: name.encode() for name in UNUSUAL_NAMES}
        values |= {
            f"value-{n}": value for n, value in enumerate((*UNUSUAL_VALUES, b"", replicated))
        }
        stored = {
            name: put(ranged, "r", name, value, own_session) for name, value in values.items()
        }
        other = with_ranges(connect())
        assert {name: other.read_range("r", name) for name in values} == stored
        assert dict(list_all(other, "r", limit=1)) == stored

    def test_another_client_continues_a_listing_while_values_are_removed(
        self, ranged: RangeStore, connect: Connect, own_session: str
    ) -> None:
        names = {f"vm-{number}" for number in range(400)}
        for number, name in enumerate(names):
            ranged.commit_range("r", name, ABSENT, b"x" * 100, own_session)
            assert number % 100 or ranged.keep_alive(own_session)
        readers, cursor, seen = [ranged, with_ranges(connect())], "", set()
        while True:
            readers.reverse()
            page = readers[0].list_range("r", cursor, 20)
            assert len(page.entries) <= 20 + 128
            for name, stored in page.entries:
                assert isinstance(stored, Versioned)
                reply = ranged.commit_range("r", name, stored.version, None, own_session)
                assert isinstance(reply, Committed) or name in seen
                seen.add(name)
            assert ranged.keep_alive(own_session)
            if not (cursor := page.cursor):
                break
        assert seen == names
        assert list_all(ranged, "r") == []

    def test_concurrent_range_commits_lose_no_update(
        self, ranged: RangeStore, connect: Connect
    ) -> None:
        def increment(store: RangeStore) -> None:
            session, done = store.open_session(TTL, "writer"), 0
            while done < 15:
                current = store.read_range("r", "a")
                value = b"%d" % (int(current.value or b"0") + 1)
                reply = store.commit_range("r", "a", current.version, value, session)
                assert isinstance(reply, Committed | Stale), reply
                done += isinstance(reply, Committed)

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(increment, [with_ranges(connect()) for _ in range(3)]))
        assert ranged.read_range("r", "a").value == b"45"

    def test_new_namespace_has_ranges_and_its_stage_never_falls(self, ranged: RangeStore) -> None:
        assert ranged.read_stage() is Stage.RANGES
        for stage in (Stage.MOVING, Stage.RANGES):
            ranged.advance_stage(stage)
            assert ranged.read_stage() is Stage.RANGES

    def test_connected_clients_keep_working_while_the_stage_advances(
        self, make_unmigrated: Callable[[], None] | None, connect: Connect
    ) -> None:
        if make_unmigrated is None:
            pytest.skip("override the fixture `make_unmigrated`")
        make_unmigrated()
        store, operator = with_ranges(connect()), with_ranges(connect())
        session = store.open_session(TTL, "current release")
        version = committed(store, "vm", b"job", session)
        with pytest.raises(BackendUnavailable):  # this would hide the values that are not moved
            operator.advance_stage(Stage.RANGES)
        assert store.read_stage() is Stage.RESERVED_NAMES
        for stage in (Stage.MOVING, Stage.MOVING, Stage.RANGES):
            operator.advance_stage(stage)
            assert store.read_stage() is with_ranges(connect()).read_stage() is stage
            assert store.keep_alive(session) is True
            assert operator.read("vm") == Versioned(version, b"job")
            reply = store.commit("vm", version, b"job", session, (session,))
            assert isinstance(reply, Committed)
            assert reply.version > version
            version = reply.version
            put(store, "r", "a", b"x", store.open_session(TTL, "a later session"))
