"""Contract tests for `distjob.store.Keep`, with which a commit keeps entries that it has not seen.

They are skipped unless the store claims `Guarantees.keeps_entries`. An *entry* is a line that
`Store.append` has added to a value.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob.store import (
    ABSENT,
    Committed,
    Gone,
    Keep,
    Marked,
    Reply,
    Stale,
    Store,
    Versioned,
    Woken,
)
from distjob.testing.contract.appending import append, log_entries
from distjob.testing.contract.helpers import TTL, Connect, committed, receive_woken


def commit_keeping(
    store: Store, known: Versioned, author: str, *wake: str, at_most: int = 1000
) -> Reply:
    """Replace ``known`` with "new", and keep the unseen entries that lack "leave" and "%d"."""
    _, newline, entries = (known.value or b"").partition(b"\n")
    value = Marked(b"new")
    value.keep = Keep(newline + entries, (b"leave", b"%d"), at_most)
    return store.commit("vm", known.version, value, author, wake)


def assert_stale(store: Store, known: Versioned, author: str, at_most: int = 1000) -> None:
    """Assert that `commit_keeping` gets `Stale` and changes nothing."""
    current = store.read("vm")
    reply = commit_keeping(store, known, author, at_most=at_most)
    assert reply == Stale(current.version, current.value)
    assert store.read("vm") == current


class Keeping:
    """A commit with `Keep` acts as if the unseen entries had been appended just after it.

    The fixtures come from `StoreContract`. ``own_session`` is the id of a live session on
    ``store``.
    """

    @pytest.fixture
    def old_value(self, store: Store, own_session: str) -> Versioned:
        """Commit a value for "vm" and return it. Skip the test if the store keeps no entries."""
        if not store.guarantees.keeps_entries:
            pytest.skip("this store does not claim keeps_entries, which is optional")
        return Versioned(committed(store, "vm", b"old", own_session), b"old")

    @pytest.mark.parametrize("seen", [(), (b"join 0", b"leave 0")], ids=["none", "two"])
    def test_commit_replaces_seen_entries_and_keeps_unseen_ones(
        self, store: Store, own_session: str, old_value: Versioned, seen: tuple[bytes, ...]
    ) -> None:
        for line in seen:
            old_value = append(store, "vm", line, own_session)
        append(store, "vm", b"1 join %1", own_session)
        last = append(store, "vm", b"join 2", own_session)
        reply = commit_keeping(store, old_value, own_session, own_session, at_most=2)
        assert isinstance(reply, Committed)
        stored = store.read("vm")
        assert stored.value == b"new\n%d 1 join %%1\n%d join 2" % (reply.version, reply.version)
        assert last.version < reply.version < stored.version
        woken = receive_woken(store, own_session, stored.version)[-1]
        assert woken in (Woken("vm", stored.version, value) for value in (stored.value, None))
        after = append(store, "vm", b"join 3", own_session)
        assert after.value == b"%b\n%d join 3" % (stored.value, reply.version)
        assert after.version > stored.version

    def test_commit_without_unseen_entries_is_an_ordinary_commit(
        self, store: Store, own_session: str, old_value: Versioned
    ) -> None:
        old_value = append(store, "vm", b"join", own_session)
        reply = commit_keeping(store, old_value, own_session, at_most=0)
        assert isinstance(reply, Committed)
        assert store.read("vm") == Versioned(reply.version, b"new")

    def test_kept_entries_are_still_unseen_by_the_committer(
        self, store: Store, own_session: str, old_value: Versioned
    ) -> None:
        append(store, "vm", b"join", own_session)
        reply = commit_keeping(store, old_value, own_session)
        assert isinstance(reply, Committed)
        assert isinstance(store.commit("vm", reply.version, b"x", own_session, ()), Stale)
        again = commit_keeping(store, Versioned(reply.version, b"new"), own_session)
        assert isinstance(again, Committed)
        assert store.read("vm").value == b"new\n%d join" % again.version

    @pytest.mark.parametrize("line", [b"a leave", b"a %d"])
    def test_unseen_entry_with_excluded_text_makes_commit_stale(
        self, store: Store, own_session: str, old_value: Versioned, line: bytes
    ) -> None:
        for entry in (b"join 1", line, b"join 2"):
            append(store, "vm", entry, own_session)
        assert_stale(store, old_value, own_session)

    def test_too_many_unseen_entries_make_commit_stale(
        self, store: Store, own_session: str, old_value: Versioned
    ) -> None:
        for entry in (b"join 1", b"join 2"):
            append(store, "vm", entry, own_session)
        assert_stale(store, old_value, own_session, at_most=1)

    @pytest.mark.parametrize("value", [b"old", None])
    def test_unseen_commit_makes_commit_stale(
        self, store: Store, own_session: str, old_value: Versioned, value: bytes | None
    ) -> None:
        with_entry = append(store, "vm", b"join 1", own_session)
        committed(store, "vm", value, own_session)
        for entry in (b"join 1", b"join 2", b"join 3"):
            assert_stale(store, old_value, own_session)
            assert_stale(store, with_entry, own_session)
            append(store, "vm", entry, own_session)

    def test_repeated_commit_is_stale(
        self, store: Store, own_session: str, old_value: Versioned
    ) -> None:
        append(store, "vm", b"join", own_session)
        assert isinstance(commit_keeping(store, old_value, own_session), Committed)
        assert_stale(store, old_value, own_session)
        assert_stale(store, Versioned(ABSENT, None), own_session)

    @pytest.mark.parametrize("lost", [b"join 0", b"join"])
    def test_commit_that_has_seen_other_entries_is_stale(
        self, store: Store, own_session: str, old_value: Versioned, lost: bytes
    ) -> None:
        """After a fail-over, other entries may have taken the place of those that were seen."""
        first = append(store, "vm", b"join 1", own_session)
        append(store, "vm", b"join 2", own_session)
        other = Versioned(first.version, b"old\n%d %b" % (old_value.version, lost))
        assert_stale(store, other, own_session)

    def test_keeping_commit_is_refused_if_a_session_to_wake_has_ended(
        self, store: Store, connect: Connect, own_session: str, old_value: Versioned
    ) -> None:
        other = connect()
        gone = other.open_session(TTL, "gone")
        other.close_session(gone)
        before = append(store, "vm", b"join", own_session)
        assert commit_keeping(store, old_value, own_session, gone) == Gone(frozenset({gone}))
        assert store.read("vm") == before

    def test_appends_never_make_commit_stale_and_are_seen_once(
        self, store: Store, connect: Connect, own_session: str, old_value: Versioned
    ) -> None:
        other = connect()
        other_session = other.open_session(TTL, "other")
        lines = [b"join %d" % number for number in range(100)]
        consumed: list[bytes] = []
        with ThreadPoolExecutor(1) as pool:
            appends = pool.submit(lambda: [append(other, "vm", x, other_session) for x in lines])
            done = False
            while not done:
                done = appends.done()
                old_value = store.read("vm")
                assert isinstance(commit_keeping(store, old_value, own_session), Committed)
                consumed += log_entries(old_value.value)
            appends.result()
        assert consumed == lines
