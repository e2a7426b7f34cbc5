"""The etcd store's keys and transactions, tested without a server."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob.backend.settling import Numbers
from distjob.errors import RecordError
from distjob.store import ABSENT, Gone, Missed, Reply, Settled, Stale, Woken
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.commit import Commit, number_after_settle, settle_request
from distjob_etcd.layout import PLACEHOLDER, Layout, lease_of, new_lease, seconds_left, session_id
from distjob_etcd.settings import MAX_VALUE_BYTES

LAYOUT = Layout("ns")


def test_session_id_encodes_its_lease_and_ttl() -> None:
    leases = {new_lease() for _ in range(1000)}
    assert len(leases) == 1000
    assert all(0 < lease < 1 << 63 for lease in leases)
    for lease in leases:
        session = session_id("0" * 16, lease, 1.2)
        assert lease_of(session) == lease
        alive = rpc.RangeResponse(kvs=[rpc.KeyValue(lease=lease)])
        assert seconds_left(session, alive) == 1.2
        assert seconds_left(session, rpc.RangeResponse()) == 0.0
    first, range_end = LAYOUT.client_sessions_range("0" * 16)
    assert first < LAYOUT.session_key(session) < range_end
    assert not first <= LAYOUT.session_key("0" * 17) < range_end


@pytest.mark.parametrize(
    "garbage",
    ["", ".", "a.b.c", f"{'0' * 16}.{'f' * 16}.1", f"{'0' * 16}.{'x' * 16}.1", f"{'0' * 16}.1"],
)
def test_malformed_session_id_has_no_lease_or_ttl(garbage: str) -> None:
    assert lease_of(garbage) == 0
    response = rpc.RangeResponse(kvs=[rpc.KeyValue(lease=1)])
    assert seconds_left(garbage, response) == math.inf


@given(vm=st.text(min_size=1, max_size=80), value=st.none() | st.binary(max_size=100))
def test_wakeup_round_trips(vm: str, value: bytes | None) -> None:
    commit = Commit(LAYOUT, vm, 7, value, "me", ("you", "me", "you"))
    assert commit.sessions_to_wake == ["me", "you"]
    txn = commit.request()
    wakeups = {
        op.request_put.key: op.request_put.value
        for op in txn.success
        if op.request_put.key.startswith(LAYOUT.sessions)
    }
    assert set(wakeups) == {LAYOUT.session_key("me"), LAYOUT.session_key("you")}
    for encoded in wakeups.values():
        assert LAYOUT.decode_wakeup(rpc.KeyValue(value=encoded, mod_revision=9)) == Woken(
            vm, 9, value
        )


@given(st.binary(min_size=1, max_size=60))
def test_arbitrary_bytes_decode_to_woken_or_missed(text: bytes) -> None:
    event = LAYOUT.decode_wakeup(rpc.KeyValue(value=text, mod_revision=9))
    assert isinstance(event, Woken | Missed)


@given(names=st.lists(st.text(max_size=20), min_size=2, max_size=2, unique=True))
def test_keys_of_different_namespaces_vms_and_kinds_do_not_overlap(names: list[str]) -> None:
    first, second = (Layout(name or "-") for name in names)
    if first.prefix != second.prefix:
        assert not first.prefix.startswith(second.prefix)
        assert not second.prefix.startswith(first.prefix)
    assert LAYOUT.vm_key(names[0]) != LAYOUT.vm_key(names[1])
    for name in names:
        assert LAYOUT.vms <= LAYOUT.vm_key(name) < LAYOUT.vms_end
        assert LAYOUT.sessions <= LAYOUT.session_key(name) < LAYOUT.sessions_end
        assert not LAYOUT.sessions <= LAYOUT.owner_key(name) < LAYOUT.sessions_end


def test_every_commit_writes_at_least_one_key() -> None:
    """A transaction without a write gets no revision of its own, and therefore no version."""
    for expected in (0, 5):
        for value in (None, b"", b"x"):
            for wake in ((), ("me",), ("you",)):
                txn = Commit(LAYOUT, "vm", expected, value, "me", wake).request()
                assert txn.success
                keys = [op.request_put.key or op.request_delete_range.key for op in txn.success]
                assert len(keys) == len(set(keys)), "etcd refuses a key that is written twice"


def test_oversized_value_raises_record_error() -> None:
    Commit(LAYOUT, "vm", 0, b"x" * MAX_VALUE_BYTES, "me", ()).request()
    with pytest.raises(RecordError, match=r"'vm'.*1000001.*1000000"):
        Commit(LAYOUT, "vm", 0, b"x" * (MAX_VALUE_BYTES + 1), "me", ()).request()


def rejection_reply(commit: Commit, version: int, number: int, **alive: bool) -> Reply:
    """Return the reply to ``commit`` after its transaction's comparison has failed.

    Args:
        commit: The rejected commit.
        version: The record's current version; 0 if it does not exist.
        number: The author's current settle number; 0 if its session has ended.
        **alive: Whether each session to wake is alive; False by default.
    """

    def range_op(exists: object, **kv: int) -> rpc.ResponseOp:
        kvs = [rpc.KeyValue(value=b"x", **kv)] if exists else []
        return rpc.ResponseOp(response_range=rpc.RangeResponse(kvs=kvs, count=len(kvs)))

    responses = [
        range_op(version, mod_revision=version),
        range_op(number, version=number),
        *(range_op(alive.get(session, False)) for session in commit.sessions_to_wake),
    ]
    return commit.reply(rpc.TxnResponse(succeeded=False, responses=responses))


def test_rejection_reasons_have_a_fixed_priority() -> None:
    """The order is: ended author, settled author, stale version, ended session to wake."""
    commit = Commit(LAYOUT, "vm", 7, b"y", "me", ("you",), number=2)
    assert rejection_reply(commit, 8, 0) == Gone(frozenset({"me"}))
    assert rejection_reply(commit, 8, 0, you=True) == Gone(frozenset({"me"}))
    assert rejection_reply(commit, 8, 3) == Settled()
    assert rejection_reply(commit, 8, 2) == Stale(8, b"x")
    assert rejection_reply(commit, 0, 2) == Stale(ABSENT, None)
    assert rejection_reply(commit, 7, 2) == Gone(frozenset({"you"}))
    with pytest.raises(RecordError, match="conditions appear to hold"):
        rejection_reply(commit, 7, 2, you=True)


def test_commit_compares_the_settle_number_of_its_author() -> None:
    """This comparison also proves that the author is alive, so no separate one is needed."""
    txn = Commit(LAYOUT, "vm", 7, b"y", "me", ("you",), number=5).request()
    compared = {(compare.key, compare.WhichOneof("target_union")) for compare in txn.compare}
    assert compared == {
        (LAYOUT.vm_key("vm"), "mod_revision"),
        (LAYOUT.vm_key("vm") + b"/", "mod_revision"),
        (LAYOUT.owner_key("me"), "version"),
        (LAYOUT.session_key("you"), "create_revision"),
    }
    assert [
        compare.version for compare in txn.compare if compare.key == LAYOUT.owner_key("me")
    ] == [5]


def test_settle_increments_the_settle_number_once() -> None:
    txn = settle_request(LAYOUT, "me", 5)
    assert [compare.version for compare in txn.compare] == [5]
    (put,) = [op.request_put for op in txn.success]
    assert (put.key, put.ignore_value, put.ignore_lease) == (LAYOUT.owner_key("me"), True, True)
    assert number_after_settle(rpc.TxnResponse(succeeded=True), 5) == 6
    # Another request has already incremented the number, or the session has ended.
    for kvs, number in ([rpc.KeyValue(version=6)], 6), ([], 0):
        op = rpc.ResponseOp(response_range=rpc.RangeResponse(kvs=kvs))
        assert number_after_settle(rpc.TxnResponse(succeeded=False, responses=[op]), 5) == number


def test_known_settle_number_never_decreases_until_the_session_ends() -> None:
    numbers = Numbers()
    assert numbers.of("me") == 1
    numbers.learn("me", 3)
    numbers.learn("me", 2)
    assert numbers.of("me") == 3
    numbers.learn("me", 0)
    assert numbers._known == {}


def test_new_record_in_a_migrated_namespace_excludes_release_0_1_0() -> None:
    layout = Layout("ns", migrated=True)
    old_key = layout.old_key("vm")
    txn = Commit(layout, "vm", ABSENT, b"value", "author", ()).request()
    assert rpc.Compare(key=old_key, target=rpc.Compare.CREATE, create_revision=0) in txn.compare
    assert (old_key, PLACEHOLDER) in [
        (op.request_put.key, op.request_put.value) for op in txn.success
    ]
