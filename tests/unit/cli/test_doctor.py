"""Tests of `distjob doctor` on healthy, unsafe and unusable stores."""

from __future__ import annotations

import json
import sqlite3
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from distjob.config import load, open_backend
from support.cli import invoke

if TYPE_CHECKING:
    from click.testing import Result


def doctor(*arguments: object) -> Result:
    return invoke("doctor", *arguments)


@pytest.fixture(autouse=True)
def recent_sqlite(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the findings independent of the installed SQLite release."""
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 53, 0))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "jobs"
    folder.mkdir(mode=0o750)
    return folder


@pytest.fixture
def config(folder: Path, tmp_path: Path) -> Path:
    file = tmp_path / "distjob.yaml"
    file.write_text(f"sqlite: {{path: {folder / 'jobs.db'}}}\n")
    return file


def test_healthy_store_has_only_ok_findings(config: Path) -> None:
    result = doctor("--config", config, "--strict")
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    assert all(line.startswith("ok ") for line in lines)
    for expected in ("round trip", "within this host", "began a job", "a waiter got", "SQLite"):
        assert expected in result.stdout


@pytest.mark.parametrize(
    ("version", "affected"),
    [
        *((version, True) for version in ("3.40.1", "3.44.5", "3.45.0", "3.50.6", "3.51.2")),
        *((version, False) for version in ("3.44.6", "3.50.7", "3.51.3", "3.53.0")),
    ],
)
def test_sqlite_with_the_wal_reset_bug_is_a_warning(
    config: Path, monkeypatch: pytest.MonkeyPatch, version: str, affected: bool
) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version", version)
    monkeypatch.setattr(sqlite3, "sqlite_version_info", tuple(map(int, version.split("."))))
    result = doctor("--config", config)
    assert result.exit_code == 0
    assert (f"WARNING SQLite {version} has the WAL-reset bug" in result.stdout) == affected


def test_doctor_leaves_no_records(config: Path) -> None:
    doctor("--config", config)
    store = open_backend(load(config))
    assert list(store.scan()) == []
    store.close()


def test_json_output_lists_the_findings(config: Path) -> None:
    findings = json.loads(doctor("--config", config, "--json").stdout)["findings"]
    assert {finding["level"] for finding in findings} == {"ok"}
    assert all(finding["what"] for finding in findings)


def test_world_writable_folder_is_a_danger(config: Path, folder: Path) -> None:
    folder.chmod(0o777)
    result = doctor("--config", config)
    assert result.exit_code == 1
    assert f"DANGER  {folder} is writable by every user" in result.stdout
    assert "-> run 'chmod o-w" in result.stdout


def test_file_that_is_not_a_database_exits_with_78(config: Path, folder: Path) -> None:
    (folder / "jobs.db").write_text("this is no database, but something that somebody wrote")
    result = doctor("--config", config)
    assert result.exit_code == 78
    assert "DANGER" in result.stdout


def test_invalid_settings_exit_with_78(config: Path) -> None:
    config.write_text("sqlite: {pth: x}\n")
    result = doctor("--config", config)
    assert result.exit_code == 78
    assert "did you mean 'path'" in result.stderr


def test_corrupt_records_are_listed_up_to_a_limit(config: Path) -> None:
    store = open_backend(load(config))
    session = store.open_session(10.0, "me")
    for number in range(7):
        store.commit(f"vm-{number}", 0, b"garbage", session, ())
    store.close_session(session)
    store.close()
    result = doctor("--config", config)
    assert result.exit_code == 1
    assert "DANGER  VM 'vm-0': the store holds a broken record" in result.stdout
    assert "DANGER  2 more records cannot be read" in result.stdout
    assert "a waiter got the job" in result.stdout
