"""Files that SQLite's store can't use, and what is told at connect."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from distjob import clock
from distjob.config import backends, load
from distjob.errors import ConfigError
from distjob.sqlitefile.filesystems import filesystems
from distjob.store import Store
from distjob_sqlite import SqliteSettings, backend, database
from support.mounts import Way, another_way

Connect = Callable[..., Store]


def test_missing_directory(connect: Connect, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"create the directory {tmp_path}/none"):
        connect(path=tmp_path / "none" / "jobs.db")


def test_a_directory_in_place_of_the_file(connect: Connect, path: Path) -> None:
    path.mkdir()
    with pytest.raises(ConfigError, match=r"it is not a regular file: set sqlite\.path"):
        connect()


def test_a_fifo_in_place_of_the_file(connect: Connect, path: Path) -> None:
    """SQLite's path is refused if it leads to anything but a file."""
    os.mkfifo(path)
    with pytest.raises(ConfigError, match=r"it is not a regular file: set sqlite\.path"):
        connect()
    path.unlink()
    path.symlink_to("/dev/null")
    with pytest.raises(ConfigError, match="it is not a regular file"):
        connect()


def test_a_path_through_a_file(connect: Connect, path: Path) -> None:
    path.write_text("x")
    with pytest.raises(ConfigError, match="create the directory"):
        connect(path=path / "jobs.db")


@pytest.fixture
def someone_elses() -> Iterator[Path]:
    """A directory that this process may enter and read, but not write to; even if run as root."""
    me = os.geteuid()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with closing(sqlite3.connect(folder / "old.db")) as old:
            old.execute("CREATE TABLE x (y)")
        ours = SqliteSettings(path=str(folder / "ours.db"))
        backends.connect("sqlite", ours, "default", 10.0).close()
        (folder / "empty.db").touch()
        os.mkfifo(folder / "fifo.db")  # opened for reading, it waits for who writes
        for file in folder.iterdir():
            file.chmod(0o444)
        (folder / "secret").mkdir(0o000)
        folder.chmod(0o555)
        if me == 0:
            os.seteuid(65534)
        yield folder
        os.seteuid(me)
        folder.chmod(0o700)


UNWRITABLE = "run as the owner, root|must be a writable SQLite file"  # the latter, if not root


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        ("new.db", UNWRITABLE),
        ("old.db", "another program's"),
        ("empty.db", UNWRITABLE),
        ("ours.db", UNWRITABLE),
        ("secret/jobs.db", "give this user access to"),
        ("fifo.db", "it is not a regular file"),
    ],
)
def test_unwritable(connect: Connect, someone_elses: Path, file: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        connect(path=someone_elses / file)


@pytest.mark.parametrize("garbage", [b"hello", b"not a database, " * 1000])
def test_garbage(connect: Connect, path: Path, garbage: bytes) -> None:
    path.write_bytes(garbage)
    with pytest.raises(ConfigError, match=r"jobs.db: file is not a database: it must be"):
        connect()
    assert path.read_bytes() == garbage


def test_an_empty_file_is_a_new_one(connect: Connect, path: Path) -> None:
    path.touch()
    assert list(connect().scan()) == []


def test_another_programs_database(connect: Connect, path: Path) -> None:
    with closing(sqlite3.connect(path)) as other:
        other.execute("CREATE TABLE record (id)")
    before = path.read_bytes()
    with pytest.raises(ConfigError, match="another program's database"):
        connect()
    assert path.read_bytes() == before


def test_another_layout(connect: Connect, path: Path) -> None:
    connect().close()
    with closing(sqlite3.connect(path)) as other, other:
        other.execute("UPDATE meta SET schema = 99")
    with pytest.raises(ConfigError, match=f"layout 99, this distjob uses layout {database.SCHEMA}"):
        connect()


def test_network_file_system(connect: Connect, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (kind,) = filesystems(path.parent)
    monkeypatch.setattr(database, "NETWORK", {kind})
    with pytest.raises(ConfigError, match=f"is on {kind}: SQLite serves one host"):
        connect()
    assert not path.exists()


@pytest.mark.parametrize(
    ("way", "advice"),
    [("hard link", "it has 2 names"), ("mount", "without its directory: mount the directory")],
)
def test_another_way_to_the_file(connect: Connect, path: Path, way: Way, advice: str) -> None:
    """There SQLite has a WAL of its own: a job would be granted here and there."""
    connect()
    with another_way(path, way) as other, pytest.raises(ConfigError, match=advice):
        connect(path=other)


def test_no_boot_id(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    def boot_id() -> str:
        raise FileNotFoundError

    monkeypatch.setattr(clock, "boot_id", boot_id)
    with pytest.raises(ConfigError, match="needs Linux"):
        connect()


@pytest.mark.parametrize(
    ("path", "right"),
    [
        (":memory:", "':memory:' cannot be shared with other processes"),
        ("/tmp/:memory:", "':memory:' cannot be shared"),
        ("file::memory:?cache=shared", "expected a file path such as /var/lib/distjob/jobs.db"),
        ("sqlite:///jobs.db", "expected a file path"),
    ],
)
def test_what_is_no_path(path: str, right: str) -> None:
    with pytest.raises(ConfigError, match=f"^settings: sqlite.path: {right}"):
        load({"sqlite": {"path": path}})


@pytest.mark.parametrize(
    "section",
    [
        {"path": ""},
        {"path": "a\0b"},
        {"path": 1},
        {"busy_timeout": 0},
        {"busy_timeout": 61},
        {"busy_timeout": "5"},
        {"pathh": "x"},
    ],
)
def test_settings(section: dict[str, object]) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(section, backend.settings)


def test_many_processes_make_the_file_at_once(path: Path, start: Callable[..., Any]) -> None:
    program = """if True:
        import sys
        from distjob.config import backends
        from distjob_sqlite import SqliteSettings
        sys.stdin.readline()
        for n in range(5):
            settings = SqliteSettings(path=f"{sys.argv[1]}-{n}")
            store = backends.connect("sqlite", settings, "default", 10.0)
            session = store.open_session(10.0, "me")
            store.commit(sys.argv[2], 0, b"x", session, ())
            store.close()
    """
    processes = [
        start([sys.executable, "-c", program, str(path), str(number)], stdin=subprocess.PIPE)
        for number in range(6)
    ]
    for process in processes:
        assert process.stdin is not None
        process.stdin.write(b"\n")
        process.stdin.close()
    assert [process.wait(60) for process in processes] == [0] * 6
    for n in range(5):
        store = backends.connect("sqlite", SqliteSettings(path=f"{path}-{n}"), "default", 10.0)
        assert len(list(store.scan())) == 6
        store.close()
