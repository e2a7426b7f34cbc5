"""Invariant: after one damage to a guard's file, a stale fence is refused or the damage reported.

The cases combine what the file holds with where it is damaged: one row, one bit or one page.
A file of an older format is converted when it is first opened, before or after the damage.
"""

from __future__ import annotations

import itertools
import random
import sqlite3
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

from distjob import Fence, RecordError, StaleToken, fencing
from distjob.rules.jobs import Slot
from support.guards import Guard, granted

PAGE = 4096
KINDS = ("vm", "resource", None)
"""The kinds of fences. None is a fence without a name."""
HISTORIES = [kinds for length in (1, 2) for kinds in itertools.product(KINDS, repeat=length)]
each_history = pytest.mark.parametrize("history", HISTORIES, ids=str)


def admit_history(guard: fencing.Guard, history: Sequence[str | None]) -> list[Fence]:
    """Admit one fence of each kind in ``history``. Return the newest fences that are now stale."""
    stale = []
    for token, kind in zip((85, 119), history, strict=False):
        guard.admit("name", granted(token, kind, "name"))
        stale += [granted(token - 1, one, "name") for one in ((kind, None) if kind else KINDS)]
    return stale


def is_reported(path: Path, stale: Sequence[Fence], name: str = "name") -> bool:
    """Assert that a new guard admits no ``stale`` fence. Return whether it reports damage."""
    try:
        with Guard(path) as guard:
            for fence in stale:
                with pytest.raises(StaleToken):
                    guard.admit(fence.name or name, fence)
    except RecordError:
        return True
    return False


def execute(path: Path, statement: str, *values: object) -> list[tuple]:
    with closing(sqlite3.connect(path, isolation_level=None)) as conn:
        return conn.execute(statement, values).fetchall()


FORMATS = {
    "current": None,
    "0.10.0": ("substr(vm, -1) = x'ff'", 1),
    "0.3.0": ("instr(vm, x'ff')", 0),
}
"""For each format of the file, the rows that it lacks, and its ``user_version``."""
OLDER_FORMATS = [release for release in FORMATS if release != "current"]
NAMES = ("a", "name", "größe")


def store_as(path: Path, release: str) -> None:
    """Rewrite the file as ``release`` would have stored the same marks."""
    if FORMATS[release]:
        lacking, version = FORMATS[release]
        execute(path, f"DELETE FROM marks WHERE {lacking}")
        execute(path, f"PRAGMA user_version = {version}")
        execute(path, "VACUUM")


@each_history
@pytest.mark.parametrize("release", FORMATS)
def test_no_damaged_row_admits_a_stale_fence(path: Path, history, release) -> None:
    with Guard(path) as guard:
        stale = admit_history(guard, history)
        highest = guard.highest("name", "sync")
    store_as(path, release)
    with Guard(path) as guard:
        rows = execute(path, "SELECT vm, token FROM marks WHERE slot = 'sync' AND vm != x'ff'")
        for (key, token), damaged in itertools.product(rows, (None, 1, 84, 85, 118, 119, 127)):
            execute(path, "DELETE FROM marks WHERE vm = ? AND slot = 'sync'", key)
            if damaged:
                execute(path, "INSERT INTO marks VALUES (?, 'sync', ?)", key, damaged)
            for fence in stale:
                with pytest.raises(StaleToken):
                    guard.admit("name", fence)
            assert guard.highest("name", "sync") >= highest
            execute(path, "REPLACE INTO marks VALUES (?, 'sync', ?)", key, token)


def rows_of(path: Path) -> list[tuple]:
    return execute(path, "SELECT * FROM marks")


@each_history
@pytest.mark.parametrize("release", OLDER_FORMATS)
def test_first_open_stores_the_marks_as_a_new_file_has_them(path: Path, history, release) -> None:
    def admit_all(file: Path, kinds: Sequence[str | None]) -> None:
        with Guard(file) as guard:
            for name, (kind, base) in itertools.product(NAMES, zip(kinds, (10, 20), strict=False)):
                floors = base + 3, base + 2, base + 1
                guard.admit(name, Fence((Slot.SYNC,), *floors, kind, kind and name))

    admit_all(path, history)
    store_as(path, release)
    Guard(path).close()
    # The oldest format does not know the kind of a mark, so the mark counts for both.
    admit_all(
        new := path.with_name("new.db"), [None] * len(history) if release == "0.3.0" else history
    )
    assert rows_of(path) == rows_of(new)


@each_history
def test_no_row_that_is_damaged_before_the_first_open_admits_a_stale_fence(
    path: Path, history
) -> None:
    """The format of 0.10.0 has a second copy only of a name's higher mark."""
    with Guard(path) as guard:
        admit_history(guard, history)
    store_as(path, "0.10.0")
    content, stale = (
        path.read_bytes(),
        [granted(84 if len(history) == 1 else 118, history[-1], "name")],
    )
    keys = execute(path, "SELECT DISTINCT vm FROM marks")
    for (key,), damaged in itertools.product(keys, (None, 1)):
        path.write_bytes(content)
        execute(path, "DELETE FROM marks WHERE vm = ?", key)
        if damaged:
            execute(path, "INSERT INTO marks VALUES (?, 'sync', ?)", key, damaged)
        assert not is_reported(path, stale)


@pytest.mark.parametrize("size", ["small", "large"])
@pytest.mark.parametrize("release", OLDER_FORMATS)
def test_first_open_reports_damage_that_hides_a_mark(path: Path, monkeypatch, size, release):
    with Guard(path) as guard:
        admit_history(guard, ["vm"])
    store_as(path, release)
    if size == "large":
        monkeypatch.setattr(fencing, "_MAX_SMALL_PAGES", 0)
    path.write_bytes(damage(path.read_bytes(), 1, "fewer rows"))
    for _ in range(2):  # the first attempt must not leave a file that passes for converted
        with pytest.raises(RecordError):
            Guard(path).close()


@pytest.mark.parametrize("release", OLDER_FORMATS)
def test_first_open_that_fails_at_any_write_leaves_the_file_unconverted(
    path: Path, monkeypatch, release
) -> None:
    class Failing(sqlite3.Connection):
        def execute(self, statement, *values):
            if statement.startswith(("INSERT", "PRAGMA user_version =")):
                count_write()
            return super().execute(statement, *values)

        def executemany(self, *arguments):
            count_write()
            return super().executemany(*arguments)

    def count_write() -> None:
        if next(writes) == failing_write:
            raise KeyboardInterrupt

    with Guard(path) as guard:
        for name in NAMES:
            guard.admit(name, granted(7, "vm", name))
    store_as(path, release)
    before = rows_of(path), execute(path, "PRAGMA user_version")
    for failing_write in itertools.count():
        writes = itertools.count()
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Failing))
            Guard(path).close()
            break
        assert (rows_of(path), execute(path, "PRAGMA user_version")) == before, failing_write
    assert failing_write > len(NAMES)


@each_history
def test_next_holder_rewrites_a_lost_row(path: Path, guard, history) -> None:
    admit_history(guard, history)
    for (key,) in execute(path, "SELECT DISTINCT vm FROM marks WHERE vm != x'ff'"):
        execute(path, "DELETE FROM marks WHERE vm = ?", key)
        guard.admit("name", granted(119, history[-1], "name"))
        assert len(execute(path, "SELECT 1 FROM marks WHERE token = 119")) >= 2 * 3


@pytest.mark.second_tier
@pytest.mark.parametrize("history", [("vm",), ("vm", "resource"), (None,)], ids=str)
def test_no_flipped_bit_admits_a_stale_fence(path: Path, monkeypatch, history) -> None:
    """Flips each bit of the table's header, of its cell pointers, and of the sync slot's rows."""
    monkeypatch.setattr(fencing, "_MAX_SMALL_PAGES", 0)
    with Guard(path) as guard:
        stale = admit_history(guard, history)
    execute(path, "DELETE FROM marks WHERE slot != 'sync'")
    execute(path, "VACUUM")
    content = path.read_bytes()
    cells, first_cell = (int.from_bytes(content[PAGE + at : PAGE + at + 2]) for at in (3, 5))
    offsets = (*range(8 + 2 * cells), *range(first_cell, PAGE))
    reports = set()
    for offset, bit in itertools.product(offsets, range(8)):
        damaged = bytearray(content)
        damaged[PAGE + offset] ^= 1 << bit
        path.write_bytes(damaged)
        reports.add(is_reported(path, stale))
    assert reports == {False, True}


def name_of(number: int) -> str:
    return f"{number:04}".ljust(100, "x")


FILLED: dict[range, bytes] = {}
"""The files that `fill` has made, so that it admits their fences only once."""


def fill(path: Path, resources: range) -> list[Fence]:
    """Give 300 names the mark 7, and return some stale fences. The table then has three levels.

    The names with the numbers ``resources`` are resources, and the others are VMs.
    """
    kinds = {name_of(n): "resource" if n in resources else "vm" for n in range(300)}
    if resources not in FILLED:
        with Guard(path) as guard:
            for name, kind in kinds.items():
                guard.admit(name, granted(7, kind, name))
        FILLED[resources] = path.read_bytes()
    path.write_bytes(FILLED[resources])
    return [granted(6, kind, name) for name, kind in kinds.items()][2::3]


def damage(content: bytes, number: int, kind: str) -> bytes:
    """Return a file's ``content`` with one damaged page. The pages are counted from 0."""
    start = number * PAGE
    page = bytearray(content[start : start + PAGE])
    match kind:
        case "zeros":
            page = bytearray(PAGE)
        case "noise":
            page = bytearray(random.Random(number).randbytes(PAGE))
        case "another page":
            page = bytearray(content[-PAGE:])
        case "fewer rows":
            page[3:5] = (int.from_bytes(page[3:5]) // 3).to_bytes(2)
        case "truncated":
            return content[:start]
    return content[:start] + page + content[start + PAGE :]


@pytest.mark.second_tier
@pytest.mark.parametrize("kind", ["zeros", "noise", "another page", "fewer rows", "truncated"])
@pytest.mark.parametrize("size", ["small", "large"])
def test_no_damaged_page_admits_a_stale_fence(path: Path, monkeypatch, size, kind) -> None:
    """A converted file has the rows of a new one, so the older formats need no cases here."""
    stale = fill(path, resources=range(200, 300))
    if size == "large":
        monkeypatch.setattr(fencing, "_MAX_SMALL_PAGES", 10)
    content, reports = path.read_bytes(), 0
    for number in range(1, len(content) // PAGE):
        path.write_bytes(damage(content, number, kind))
        reports += is_reported(path, stale)
    assert reports


@pytest.mark.second_tier
@pytest.mark.parametrize("release", FORMATS)
@pytest.mark.parametrize(
    "resources", [range(0), range(299, 300), range(150, 300), range(150), range(300)], ids=str
)
def test_no_lost_cell_of_an_inner_page_admits_a_stale_fence(
    path: Path, monkeypatch, resources, release
) -> None:
    """Such a page hides both copies of some marks. An older file is not yet converted."""
    stale = fill(path, resources)
    monkeypatch.setattr(fencing, "_MAX_SMALL_PAGES", 10)
    store_as(path, release)
    content, reports = path.read_bytes(), 0
    for start in range(PAGE, len(content), PAGE):
        is_inner_page = content[start] == 2
        for fewer in range(content[start + 4] if is_inner_page else 0):
            path.write_bytes(content[: start + 4] + bytes([fewer]) + content[start + 5 :])
            reports += is_reported(path, stale)
    assert reports


def test_open_guard_reports_the_loss_of_both_copies(path: Path, guard) -> None:
    [stale, _] = admit_history(guard, ["vm"])
    execute(path, "DELETE FROM marks")
    with pytest.raises(RecordError, match="rows are missing"):
        guard.admit("name", stale)


def test_large_file_is_read_whole_only_to_convert_it(path: Path, monkeypatch) -> None:
    def connect(*args, connect=sqlite3.connect, **options):
        (conn := connect(*args, **options)).set_progress_handler(lambda: steps.append(1), 1)
        return conn

    def cost(kind: str, name: str, token: int) -> int:
        steps.clear()
        with Guard(path) as guard:
            guard.admit(name, granted(token, kind, name))
        return len(steps)

    fill(path, resources=range(0))
    store_as(path, "0.10.0")
    steps = []
    [(rows,)] = execute(path, "SELECT count(*) FROM marks")
    monkeypatch.setattr(fencing, "_MAX_SMALL_PAGES", 10)
    monkeypatch.setattr(sqlite3, "connect", connect)
    assert cost("vm", name_of(0), 7) > rows
    assert (
        max(cost("vm", name_of(0), 8), cost("resource", name_of(0), 6), cost("vm", "a", 8)) < rows
    )
