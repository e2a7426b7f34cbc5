"""Names, values, versions and wake-ups as ZooKeeper's nodes hold them."""

from __future__ import annotations

import copy
import pickle
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kazoo.protocol.paths import normpath

from distjob.errors import RecordError
from distjob.store import Woken
from distjob_zookeeper import layout
from distjob_zookeeper.layout import Layout, Version

NAMES = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=40)
LIVES = st.from_regex(r"[0-9a-f]{16}-[0-9]{1,12}", fullmatch=True)


def based(base: int) -> Layout:
    made = Layout("n")
    assert made.load_format(b"%d %d" % (layout.FORMAT, base))
    return made


@given(NAMES)
def test_every_name_is_one_node(name: str) -> None:
    node = layout.encode_name(name)
    assert layout.decode_name(node) == layout.decode_name(f"/vm/{node}") == name
    assert "/" not in node
    assert not node.startswith("~")
    assert normpath(f"/vm/{node}") == f"/vm/{node}", "no relative path to kazoo"
    assert node.isascii()
    assert node.isprintable()


def test_no_name_has_no_node_of_a_name() -> None:
    assert layout.encode_name("") == "%"
    assert Layout("a/b", "/top").vm("..") == "/top/distjob/a%2Fb/vm/%2E%2E"


@given(st.integers(0, 2**61), st.integers(0, 2**61))
def test_a_new_base_is_above_all_that_was_given_out(now: int, known: int) -> None:
    """Also where elections have brought versions ahead of the clock."""
    ours = Layout("ours")
    assert ours.load_format(layout.format_data(now, known))
    assert ours.base > known
    assert ours.base >= now


@given(LIVES, st.binary(max_size=50), st.integers(1, 2**62), st.integers(0, 2**31))
def test_values_come_back_with_all_that_a_commit_compares(
    life: str, value: bytes, zxid: int, number: int
) -> None:
    ours = based(1000)
    found = ours.decode_record("vm", layout.encode_record(life, value), stat_of(zxid, number))
    assert found == (1000 + zxid, value)
    assert (found.version.incarnation, found.version.data_version, found.version.entry_count) == (
        life,
        number,
        0,
    )


def stat_of(zxid: int, number: int = 0, **others: int) -> SimpleNamespace:
    """Of a VM's node that has only its life below it."""
    facts = {"mzxid": zxid, "pzxid": zxid, "version": number, "cversion": 1, "numChildren": 1}
    return SimpleNamespace(**facts | others)


def test_lines_stand_behind_a_value_in_the_order_of_their_numbers() -> None:
    ours, life = based(1000), "a-1"
    lines = [b"last", b"first {}", b"/\n\xff%"]
    nodes = [ours.entry_path("vm", line).removeprefix(ours.vm("vm") + "/") for line in lines]
    nodes = [f"{node}{number:010}" for node, number in zip(nodes, (12, 3, 7), strict=True)]
    # Five were made in all, of which two were deleted by the last commit.
    stat = stat_of(5, pzxid=9, cversion=1 + 5 + 2, numChildren=1 + 3)
    found = ours.decode_record("vm", layout.encode_record(life, b"x"), stat, [life, *nodes])
    assert found == (1009, b"x\n1005 first {}\n1005 /\n\xff%\n1005 last")
    assert found.version.entry_count == 5
    assert set(found.version.entry_nodes) == {*nodes}


@pytest.mark.parametrize("data", [b"", b"theirs", b"=x", b"\xff=x"])
def test_what_others_wrote_is_no_record(data: bytes) -> None:
    with pytest.raises(RecordError, match="'vm'"):
        Layout("n").decode_record("vm", data, stat_of(1))


@given(NAMES, st.none() | st.binary(max_size=50), LIVES, st.integers(0, 2**31))
def test_wake_ups_come_back(vm: str, value: bytes | None, life: str, number: int) -> None:
    ours = based(1000)
    written = Version(0, life, number, 5)
    woken = ours.decode_wakeup(layout.encode_wakeup(vm, value, written), 77)
    assert woken == Woken(vm=vm, version=1077, value=value)
    assert woken is not None
    assert isinstance(woken.version, Version)
    assert (woken.version.incarnation, woken.version.data_version, woken.version.entry_count) == (
        life,
        number,
        5,
    )
    removed = layout.encode_wakeup(vm, None, written, removed=True)
    assert ours.decode_wakeup(removed, 77) == Woken(vm=vm, version=1077, value=None)


@pytest.mark.parametrize(
    "data",
    [
        *(b"", b"controller host 17", b"life 2 0", b"life 2 0 vm", b"life 2 0 vm ?"),
        *(b"\xff 2 0 vm ", b"life b 0 vm ", b"life 2 b vm ", b"controller of mine, pid 7"),
    ],
)
def test_other_data_is_no_wake_up(data: bytes) -> None:
    assert Layout("n").decode_wakeup(data, 1) is None


@pytest.mark.parametrize("data", [b"", b"1", b"4", b"4 x", b"4 -1", b"5 77", b"\xff 77"])
def test_a_base_of_another_layout_is_not_kept(data: bytes) -> None:
    ours = based(1000)
    assert not ours.load_format(data)
    assert ours.base == 1000


def test_a_version_is_a_number_to_everybody_else() -> None:
    version = Version(7, "life", 3)
    assert version == 7
    assert hash(version) == hash(7)
    assert {version: 1}[7] == 1
    assert f"{version} {version!r} {version:d}" == "7 7 7"
    assert version + 1 == 8
    assert msgspec.to_builtins(int(version)) == 7
    with pytest.raises(TypeError):
        pickle.loads(pickle.dumps(version))  # it is of one store, and goes nowhere
    assert copy.copy(int(version)) == 7


def test_an_id_tells_its_ttl() -> None:
    assert layout.ttl_of(layout.session_id("client", 3, 0.5)) == 0.5
    for other in ("", "*", "a-", "a-\N{SUPERSCRIPT TWO}", "-1.5"):
        assert layout.ttl_of(other) == 0.0
