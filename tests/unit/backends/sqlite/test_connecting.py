"""Opening the SQLite store, and the errors for files and settings that it cannot use."""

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

from distjob._util.sqlitefile.filesystems import filesystems
from distjob.config import load, open_backend, open_backend_async, opening
from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import Store
from distjob_sqlite import SqliteSettings, backend, database
from support.aio import run
from support.connect_errors import documented
from support.mounts import LinkKind, alias_path

Connect = Callable[..., Store]


def test_missing_directory_is_reported(connect: Connect, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"create the directory {tmp_path}/none"), documented():
        connect(path=tmp_path / "none" / "jobs.db")


def test_directory_at_the_path_is_rejected(connect: Connect, path: Path) -> None:
    path.mkdir()
    with (
        pytest.raises(ConfigError, match=r"it is not a regular file: set sqlite\.path"),
        documented(),
    ):
        connect()


def test_fifo_or_device_at_the_path_is_rejected(connect: Connect, path: Path) -> None:
    os.mkfifo(path)
    with pytest.raises(ConfigError, match=r"it is not a regular file: set sqlite\.path"):
        connect()
    path.unlink()
    path.symlink_to("/dev/null")
    with pytest.raises(ConfigError, match="it is not a regular file"):
        connect()


def test_file_in_place_of_the_parent_directory_is_reported(connect: Connect, path: Path) -> None:
    path.write_text("x")
    with pytest.raises(ConfigError, match="create the directory"):
        connect(path=path / "jobs.db")


@pytest.fixture
def read_only_dir() -> Iterator[Path]:
    """Yield a directory that this process can read but not write, even if it runs as root."""
    original_uid = os.geteuid()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with closing(sqlite3.connect(folder / "old.db")) as old:
            old.execute("CREATE TABLE x (y)")
        settings = SqliteSettings(path=str(folder / "ours.db"))
        opening.connect("sqlite", settings, "default", 10.0).close()
        (folder / "empty.db").touch()
        os.mkfifo(folder / "fifo.db")  # opening it for reading blocks until it has a writer
        for file in folder.iterdir():
            file.chmod(0o444)
        (folder / "secret").mkdir(0o000)
        folder.chmod(0o555)
        if original_uid == 0:
            os.seteuid(65534)  # the user "nobody"
        yield folder
        os.seteuid(original_uid)
        folder.chmod(0o700)


UNWRITABLE = "run as the owner, root|must be a writable SQLite file"  # the latter if not root


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        ("new.db", UNWRITABLE),
        ("old.db", "no permission to write old.db"),
        ("empty.db", "no permission to write empty.db"),
        ("ours.db", "no permission to write ours.db"),
        ("secret/jobs.db", "give this user access to"),
        ("fifo.db", "it is not a regular file"),
    ],
)
def test_path_in_a_read_only_directory_is_rejected_with_advice(
    connect: Connect, read_only_dir: Path, file: str, advice: str
) -> None:
    with pytest.raises(ConfigError, match=advice), documented():
        connect(path=read_only_dir / file)


@pytest.mark.parametrize("garbage", [b"hello", b"not a database, " * 1000])
def test_file_that_is_not_a_database_is_rejected_and_unchanged(
    connect: Connect, path: Path, garbage: bytes
) -> None:
    path.write_bytes(garbage)
    with (
        pytest.raises(ConfigError, match=r"jobs.db: file is not a database: it must be"),
        documented(),
    ):
        connect()
    assert path.read_bytes() == garbage


def test_empty_file_becomes_an_empty_store(connect: Connect, path: Path) -> None:
    path.touch()
    assert list(connect().scan()) == []


def test_database_of_another_program_is_rejected_and_unchanged(
    connect: Connect, path: Path
) -> None:
    with closing(sqlite3.connect(path)) as other:
        other.execute("CREATE TABLE record (id)")
    before = path.read_bytes()
    with pytest.raises(ConfigError, match="another program's database"), documented():
        connect()
    assert path.read_bytes() == before


def test_unknown_schema_version_is_rejected(connect: Connect, path: Path) -> None:
    connect().close()
    with closing(sqlite3.connect(path)) as other, other:
        other.execute("UPDATE meta SET schema = 99")
    with pytest.raises(ConfigError, match=f"layout 99, this distjob uses layout {database.SCHEMA}"):
        connect()


def test_network_file_system_is_rejected(
    connect: Connect, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (kind,) = filesystems(path.parent)
    monkeypatch.setattr(database, "NETWORK", {kind})
    with pytest.raises(ConfigError, match=f"is on {kind}: SQLite serves one host"):
        connect()
    assert not path.exists()


@pytest.mark.parametrize(
    ("link_kind", "advice"),
    [
        ("hard link", "it has 2 names"),
        pytest.param(
            "mount", "without its directory: mount the directory", marks=pytest.mark.second_tier
        ),
    ],
)
def test_hard_link_or_bind_mount_of_the_file_is_rejected(
    connect: Connect, path: Path, link_kind: LinkKind, advice: str
) -> None:
    """SQLite would use a separate WAL for the second path, so a job could be granted twice."""
    connect()
    with alias_path(path, link_kind) as other, pytest.raises(ConfigError, match=advice):
        connect(path=other)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (":memory:", "':memory:' cannot be shared with other processes"),
        ("/tmp/:memory:", "':memory:' cannot be shared"),
        ("file::memory:?cache=shared", "expected a file path such as /var/lib/distjob/jobs.db"),
        ("sqlite:///jobs.db", "expected a file path"),
    ],
)
def test_in_memory_name_or_url_as_path_is_rejected(path: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=f"^settings: sqlite.path: {expected}"):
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
def test_invalid_settings_are_rejected(section: dict[str, object]) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(section, backend.settings)


@pytest.mark.second_tier
def test_many_processes_can_create_the_file_concurrently(
    path: Path, start: Callable[..., Any]
) -> None:
    program = """if True:
        import sys
        from distjob.config import backends
        from distjob.config import opening
        from distjob_sqlite import SqliteSettings
        sys.stdin.readline()
        for n in range(5):
            settings = SqliteSettings(path=f"{sys.argv[1]}-{n}")
            store = opening.connect("sqlite", settings, "default", 10.0)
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
        store = opening.connect("sqlite", SqliteSettings(path=f"{path}-{n}"), "default", 10.0)
        assert len(list(store.scan())) == 6
        store.close()


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_file_that_stays_locked_at_connect_is_an_outage(path: Path, api: str) -> None:
    settings = load({"sqlite": {"path": str(path), "busy_timeout": 0.05}})
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN EXCLUSIVE")
        with (
            pytest.raises(BackendUnavailable, match=r"locked.*look for a backup tool"),
            documented(),
        ):
            open_backend(settings) if api == "blocking" else run(open_backend_async(settings))
