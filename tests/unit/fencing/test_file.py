"""The guard's file: damaged, replaced, another program's, of an older version, at a bad place."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from distjob import fencing
from distjob.errors import BackendUnavailable, BadRequest, RecordError, StaleToken
from distjob.rules.fence import Fence
from distjob.rules.jobs import Slot
from distjob.sqlitefile.filesystems import filesystems
from support.guards import Guard, fence, marks_of, sync
from support.mounts import Way, another_way


@pytest.mark.parametrize(
    "content", [b"not a database" * 100, b"SQLite format 3\x00" + b"\xff" * 4096]
)
def test_garbage_is_refused(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(RecordError, match=r"guard\.db"):
        Guard(path)
    assert path.read_bytes() == content


def test_another_programs_file_is_left_alone(path: Path) -> None:
    other = sqlite3.connect(path)
    other.execute("CREATE TABLE theirs (x)")
    other.close()
    before = path.read_bytes()
    with pytest.raises(RecordError, match="not a guard's file"):
        Guard(path)
    assert path.read_bytes() == before


def test_a_lost_table_is_not_an_empty_one(path: Path) -> None:
    with Guard(path) as guard:
        guard.admit("vm", sync(7))
    other = sqlite3.connect(path)
    other.execute("DROP TABLE marks")
    other.close()
    with pytest.raises(RecordError):
        Guard(path)


def test_damage_in_the_middle_is_found(path: Path) -> None:
    with Guard(path) as guard:
        for number in range(300):
            guard.admit(f"vm-{number}" + "x" * 100, sync(7))
    content = bytearray(path.read_bytes())
    content[8192 : 8192 + 64] = b"\xaa" * 64
    path.write_bytes(content)
    with pytest.raises(RecordError, match="corrupt"):
        Guard(path)


@pytest.mark.parametrize("replace", [True, False])
def test_a_swapped_file_admits_nothing_ever(
    path: Path, replace: bool, guard: fencing.Guard
) -> None:
    guard.admit("vm", sync(7))
    path.rename(path.with_suffix(".old"))
    if replace:
        path.touch()
    for _ in range(2):
        with pytest.raises(RecordError, match="deleted or replaced"):
            guard.admit("vm", sync(8))


def test_what_is_no_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A guard refuses such a file, and does not wait for a writer."""
    monkeypatch.chdir(path.parent)
    for name in (":memory:", path / ":memory:"):
        with pytest.raises(BadRequest, match="':memory:' cannot be shared"):
            Guard(name)
    os.mkfifo(path)
    with pytest.raises(
        BackendUnavailable, match=r"not a regular file; not admitted\. The directory must"
    ):
        Guard(path)
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("way", ["hard link", "mount"])
def test_another_way_to_the_file(path: Path, guard: fencing.Guard, way: Way) -> None:
    """There SQLite has a WAL of its own, and the guard other marks."""
    guard.admit("vm", sync(7))
    with (
        another_way(path, way) as other,
        pytest.raises(BadRequest, match="would see different marks"),
    ):
        Guard(other)


def test_no_folder(tmp_path: Path) -> None:
    with pytest.raises(BackendUnavailable, match="no/guard"):
        Guard(tmp_path / "no" / "guard.db")


def test_each_opening_forces_the_file_to_the_disk(path: Path) -> None:
    with Guard(path), Guard(path):
        before = path.with_name("guard.db-wal").stat().st_size
        with Guard(path):
            assert path.with_name("guard.db-wal").stat().st_size > before


# -- files of older versions, and places ----------------------------------------------------------

BEFORE = """
CREATE TABLE marks (
    vm BLOB NOT NULL,
    slot TEXT NOT NULL,
    token INTEGER NOT NULL CHECK (typeof(token) = 'integer' AND token > 0),
    PRIMARY KEY (vm, slot)) WITHOUT ROWID;
INSERT INTO marks VALUES (CAST('vm' AS BLOB), 'sync', 12), (CAST('vm' AS BLOB), 'async', 10);
PRAGMA application_id = 1684694884;
PRAGMA journal_mode = WAL;
"""
"""A file of the guard that knew a mark for each slot and no fences, as SQLite's shell dumps it."""


def test_marks_of_before_there_were_fences_are_floors(path: Path) -> None:
    with closing(sqlite3.connect(path)) as before:
        before.executescript(BEFORE)
    with Guard(path) as guard:
        assert marks_of(guard) == [12, 0, 10]
        for old in (sync(11), fence(9, Slot.ASYNC)):
            with pytest.raises(StaleToken):
                guard.admit("vm", old)
        guard.admit("vm", Fence((Slot.SYNC,), 12, 12, 10))
        guard.admit("vm", Fence((Slot.ASYNC,), 13, 13, 13))
        assert marks_of(guard) == [13, 13, 13]


def test_a_mark_of_no_slot_is_damage(path: Path) -> None:
    with closing(sqlite3.connect(path)) as before:
        before.executescript(BEFORE.replace("'async'", "'disk'"))
    with Guard(path) as guard, pytest.raises(RecordError, match="an invalid mark"):
        guard.admit("vm", sync(12))


@pytest.mark.parametrize(
    "kind", ["nfs4", "cifs", "virtiofs", "vboxsf", "vmhgfs", "9p", "gpfs", "beegfs"]
)
def test_no_guard_on_a_network_file_system(
    path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fencing, "filesystems", lambda folder: {kind})
    for volatile in (True, False):
        with pytest.raises(BadRequest, match=rf"it is on {kind}: .* one host.* local disk"):
            fencing.Guard(path, volatile=volatile)
    assert not path.exists()


def test_no_guard_in_memory_unless_that_is_meant(monkeypatch: pytest.MonkeyPatch) -> None:
    """On the real thing, where there is one."""
    memory = Path("/dev/shm")
    if not (memory.is_dir() and filesystems(memory) == {"tmpfs"}):
        pytest.skip("/dev/shm is no tmpfs here")
    with TemporaryDirectory(dir=memory) as folder:
        path = Path(folder) / "marks.db"
        with pytest.raises(BadRequest, match="it is on tmpfs: a reboot would forget the marks"):
            fencing.Guard(path)
        assert not path.exists()
        with fencing.Guard(path, volatile=True) as guard:
            guard.admit("vm", sync(1))


def test_the_file_systems_of_this_host(tmp_path: Path) -> None:
    root = filesystems(Path("/proc"))
    assert root == {"proc"}
    with pytest.raises(FileNotFoundError):
        filesystems(tmp_path / "missing")
