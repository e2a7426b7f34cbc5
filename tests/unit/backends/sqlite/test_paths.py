"""The location of the SQLite file, and its errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from distjob.config import load
from distjob.errors import ConfigError
from distjob.sync.client import connect
from support.cli import invoke


def test_directory_is_not_created(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="create the directory"):
        connect({"sqlite": {"path": tmp_path / "disk" / "jobs.db"}})
    assert list(tmp_path.iterdir()) == []


def test_relative_path_is_relative_to_the_settings_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each working directory would have its own store, and each could grant the job."""
    settings = tmp_path / "etc" / "distjob.yaml"
    settings.parent.mkdir()
    settings.write_text("sqlite: {path: jobs.db}")
    monkeypatch.chdir(settings.parent)
    with connect("distjob.yaml") as a, a.begin("vm", "modify"):
        monkeypatch.chdir(tmp_path)
        with connect(settings) as b:
            assert b.try_begin("vm", "modify") is None
    assert load(settings).section.path == str(settings.with_name("jobs.db"))


def test_path_in_the_home_of_an_unknown_user_is_rejected() -> None:
    with pytest.raises(ConfigError, match="cannot find the home directory"):
        connect({"sqlite": {"path": "~no such user/jobs.db"}})


def test_config_path_shows_the_store_and_how_it_was_selected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "distjob.yaml"
    file.write_text("sqlite: {path: jobs.db}")

    def lines(*options: str) -> list[str]:
        result = invoke("config", "path", *options)
        assert (result.exit_code, result.stderr) == (0, "")
        return result.stdout.splitlines()

    store = f"store: sqlite {tmp_path / 'jobs.db'}"
    configured = [store, "  set by sqlite.path", "namespace: default"]
    expected = [f"configuration: {file}", "  set by --config", *configured]
    assert lines("--config", "distjob.yaml") == expected
    monkeypatch.setenv("DISTJOB_CONFIG", str(file))
    assert lines() == [f"configuration: {file}", "  set by DISTJOB_CONFIG", *configured]
    file.write_text("{backend: redis, redis: {url: 'redis://:hunter2@redis1:6379/0'}}")
    assert lines()[2].startswith("store: redis RedisSettings(url='redis://:***@redis1:6379/0'")
    file.write_text("backend: nothing")
    assert invoke("config", "path").exit_code == 78
