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


@pytest.fixture
def shared(tmp_path, monkeypatch):
    """Provide the path of a settings file, in a folder beside the empty folder "release"."""
    monkeypatch.setenv("STATE", str(tmp_path))
    for folder in "shared", "release":
        (tmp_path / folder).mkdir()
    for name, text in {"absolute": "/srv/jobs.db", "home": "~/jobs.db", "relative": "a.db"}.items():
        (tmp_path / name).write_text(text)
    (file := tmp_path / "shared" / "distjob.yaml").touch()
    return file


@pytest.mark.parametrize(
    ("key", "link", "problem"),
    [
        ("path: ~/jobs.db", None, "home directory"),
        ("path: '${STATE}/jobs.db'", None, "variable STATE"),
        ("path_file: ../home", None, "home directory"),
        ("path_file: '${STATE}/absolute'", None, "variable STATE"),
        ("path: jobs.db", Path.symlink_to, "linked"),
        ("path_file: ../absolute", Path.symlink_to, "linked"),
        ("path_file: FOLDER/relative", Path.symlink_to, "linked"),
    ],
)
def test_path_that_depends_on_the_reader_is_refused_if_it_can_give_two_stores(
    tmp_path, shared, key, link, problem
):
    file = tmp_path / "release" / "distjob.yaml" if link else shared
    if link:
        link(file, shared)
    section = f"sqlite: {{{key.replace('FOLDER', str(tmp_path))}}}\n"
    shared.write_text(section)
    with pytest.raises(ConfigError, match=f"yaml:1: sqlite.path.*{problem}.*absolute path"):
        load(file)
    for harmless in "backend: memory", "store_id: 0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10":
        shared.write_text(section + harmless)
        load(file)


@pytest.mark.parametrize("path", ["/srv/jobs.db", "~root/jobs.db", "/srv/$${STATE}.db"])
def test_linked_settings_file_can_have_a_path_that_is_the_same_for_all(tmp_path, shared, path):
    shared.write_text(f"sqlite: {{path: '{path}'}}")
    (link := tmp_path / "release" / "distjob.yaml").symlink_to(shared)
    assert load(link).section.path == path.replace("$$", "$")


def test_relative_path_is_accepted_through_links_that_keep_its_folder(tmp_path, shared):
    shared.write_text("sqlite: {path: jobs.db}")
    (tmp_path / "current").symlink_to(shared.parent)
    (tmp_path / "backup.yaml").hardlink_to(shared)
    shared.with_name("alias.yaml").symlink_to(shared)
    path = load(tmp_path / "current" / "alias.yaml").section.path
    assert Path(path).resolve() == shared.with_name("jobs.db").resolve()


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
