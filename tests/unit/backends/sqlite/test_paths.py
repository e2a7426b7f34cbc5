"""The default location of the SQLite file, for root and for other users, and its errors.

Tests for an ordinary user run in a child process. If the tests run as root, the child switches to
uid 65534. It does so after its imports, because that user may be unable to read the Python
installation. Exit code 78 is EX_CONFIG, for invalid settings.
"""

from __future__ import annotations

import os
import pickle
import shutil
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from distjob.client import connect
from distjob.config import json_schema, load
from distjob.errors import ConfigError
from distjob_sqlite import paths
from support.cli import invoke

pytestmark = pytest.mark.second_tier
NOBODY = 65534
WARNING = (
    "distjob: no store is named, so only this user on this host sees these jobs. Name one with"
    " --config, connect(FILE) or DISTJOB_CONFIG, which cron and sudo drop\n"
)
CHILD = """
import os, sys, tempfile
from distjob import connect
from distjob.cli.app import cli
from distjob.config import backends
points = list(backends.entry_points())
backends.entry_points = lambda: points
with tempfile.TemporaryDirectory() as folder:
    os.environ["DISTJOB_CONFIG"] = folder + "/distjob.yaml"
    open(folder + "/distjob.yaml", "w").write("sqlite: {path: " + folder + "/jobs.db}")
    cli(["status"], standalone_mode=False)
    cli(["config", "path"], standalone_mode=False)
    del os.environ["DISTJOB_CONFIG"]
if os.geteuid() == 0:
    os.setgroups([])
    os.setresgid(65534, 65534, 65534)
    os.setresuid(65534, 65534, 65534)
os.umask(0o022)
for stream in (sys.stdout, sys.stderr):
    print("---", file=stream, flush=True)
"""
COMMAND = "cli(sys.argv[1:])"
CONTROLLER = """
with connect() as jobs, jobs.begin("vm", "modify") as lease:
    print("held", lease.token > 0)
"""


@pytest.fixture
def home() -> Iterator[Path]:
    """Yield a home directory for an ordinary user, who cannot access pytest's ``tmp_path``."""
    with tempfile.TemporaryDirectory(prefix="distjob-home-") as name:
        if os.getuid() == 0:  # a test may have replaced geteuid
            os.chown(name, NOBODY, NOBODY)
        yield Path(name)


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Pretend to be root, and return the temporary directory that replaces root's default."""
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(paths, "ROOT_DIRECTORY", tmp_path / "distjob")
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    return tmp_path / "distjob"


@pytest.fixture
def user(home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Pretend to be an ordinary user, and return the home directory.

    The process keeps its permissions, so use `as_user` to test permission errors.
    """
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv("HOME", str(home))
    for name in ("XDG_STATE_HOME", "DISTJOB_CONFIG"):
        monkeypatch.delenv(name, raising=False)
    return home


def as_user(script: str, *args: str, **variables: str) -> tuple[int, str, str]:
    """Run ``script`` as an ordinary user, and return its exit code, stdout and stderr.

    ``args`` are its command-line arguments, and ``variables`` its environment.
    """
    inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    result = subprocess.run(
        [sys.executable, "-c", CHILD + script, *args],
        env=inherited | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert "---\n" in result.stdout, result.stderr
    stdout, stderr = (text.partition("---\n")[2] for text in (result.stdout, result.stderr))
    return result.returncode, stdout, stderr


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


# -- an ordinary user -----------------------------------------------------------------------------


def test_command_creates_a_private_store_in_the_home_directory(home: Path) -> None:
    result = as_user(COMMAND, "status", HOME=str(home))
    assert result == (0, "", f"{WARNING}all VMs are idle in namespace 'default'\n")
    folder = home / ".local" / "state" / "distjob"
    assert (folder / "jobs.db").is_file()
    assert [mode(path) for path in (folder, folder.parent, folder.parent.parent)] == [0o700] * 3
    again = as_user(COMMAND, "status", "vm", HOME=str(home))
    assert again == (0, "", f"{WARNING}VM 'vm' is idle in namespace 'default'\n")


def test_controller_creates_its_store_in_the_home_directory(home: Path) -> None:
    assert as_user(CONTROLLER, HOME=str(home)) == (0, "held True\n", WARNING)
    assert (home / ".local" / "state" / "distjob" / "jobs.db").is_file()


def test_xdg_state_home_takes_precedence_over_home(home: Path) -> None:
    state = home / "my" / "state"
    result = as_user(CONTROLLER, HOME=str(home), XDG_STATE_HOME=str(state))
    assert result == (0, "held True\n", WARNING)
    assert (state / "distjob" / "jobs.db").is_file()
    assert mode(state) == mode(state / "distjob") == 0o700
    assert not (home / ".local").exists()


def test_existing_directory_keeps_its_mode(home: Path) -> None:
    (home / "distjob").mkdir(0o770)
    (home / "distjob").chmod(0o770)
    if os.getuid() == 0:
        os.chown(home / "distjob", NOBODY, NOBODY)
    result = as_user(COMMAND, "status", XDG_STATE_HOME=str(home))
    assert result == (0, "", f"{WARNING}all VMs are idle in namespace 'default'\n")
    assert mode(home / "distjob") == 0o770


@pytest.mark.parametrize("state", ["", "state", "./state", "~/state"])
def test_xdg_state_home_is_ignored_unless_absolute(
    user: Path, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", state)
    path = user / ".local" / "state" / "distjob" / "jobs.db"
    assert load().section.path == str(path)
    stdout = invoke("config", "path").output
    reason = "XDG_STATE_HOME is not an absolute path" if state else "XDG_STATE_HOME is not set"
    assert reason in stdout


@pytest.mark.parametrize("variables", [{}, {"HOME": ""}, {"HOME": "me", "XDG_STATE_HOME": "you"}])
def test_default_path_without_a_valid_home_is_a_config_error(variables: dict[str, str]) -> None:
    code, stdout, stderr = as_user(COMMAND, "status", **variables)
    assert (code, stdout, stderr.count("\n")) == (78, "", 1)
    assert stderr.startswith("distjob: settings: sqlite: no path is given, and the default")
    assert stderr.endswith("contains an absolute path; set sqlite.path, or HOME\n")
    code, stdout, stderr = as_user(CONTROLLER, **variables)
    assert (code, stdout) == (1, "")
    assert "ConfigError: settings: sqlite: no path is given, and the default" in stderr


def test_home_is_not_needed_if_the_path_is_configured(home: Path) -> None:
    (home / "distjob.yaml").write_text("sqlite: {path: %s}" % (home / "jobs.db"))
    assert as_user(COMMAND, "status", "--config", str(home / "distjob.yaml"))[0] == 0


def test_read_only_home_is_reported(home: Path) -> None:
    home.chmod(0o555)
    code, stdout, stderr = as_user(COMMAND, "status", HOME=str(home))
    home.chmod(0o700)
    assert (code, stdout, stderr.removeprefix(WARNING).count("\n")) == (78, "", 1)
    folder = home / ".local" / "state" / "distjob"
    assert "sqlite.path is not set (this is the default for users other than root: $HOME/" in stderr
    assert f"and the directory {folder} cannot be created" in stderr
    assert f"{home}/.local: Permission denied" in stderr
    assert "set sqlite.path" in stderr


def test_config_path_reports_an_inaccessible_home(home: Path) -> None:
    """After `su` without a dash, HOME can be another user's directory."""
    other_home = home / "theirs"
    other_home.mkdir()
    other_home.chmod(0)
    code, stdout, stderr = as_user(COMMAND, "config", "path", HOME=str(other_home))
    assert (code, stderr) == (0, WARNING)
    assert f"{other_home}/.local/state/distjob cannot be used: Permission denied" in stdout


def test_nonexistent_home_is_reported() -> None:
    code, _, stderr = as_user(COMMAND, "status", HOME="/proc/no home")
    assert code == 78
    assert (
        "the directory /proc/no home/.local/state/distjob cannot be created: /proc/no home: No"
        in stderr
    )


def test_read_only_default_directory_is_reported(home: Path) -> None:
    folder = home / "distjob"
    folder.mkdir(0o555)
    code, _, stderr = as_user(COMMAND, "status", XDG_STATE_HOME=str(home))
    assert (code, stderr.removeprefix(WARNING).count("\n")) == (78, 1)
    assert f"and the directory {folder} is not writable by this user" in stderr
    assert "sqlite.path is not set" in stderr


def test_file_in_place_of_a_parent_directory_is_reported(user: Path) -> None:
    (user / ".local").touch()
    with pytest.raises(ConfigError, match=r"the directory .* cannot be created: .*/\.local"):
        connect()


def test_many_threads_can_create_the_default_store_concurrently(user: Path) -> None:
    barrier, results = threading.Barrier(8), []

    def connect_and_list() -> None:
        barrier.wait()
        with connect() as client:
            results.append(client.list())

    threads = [threading.Thread(target=connect_and_list) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert results == [[]] * 8


# -- root -----------------------------------------------------------------------------------------


def test_default_directory_of_root_is_in_var_lib() -> None:
    assert Path("/var/lib/distjob") == paths.ROOT_DIRECTORY


def test_root_ignores_xdg_state_home_and_creates_its_directory(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", "/not/for/root")
    before = os.umask(0o022)
    try:
        with connect() as client, client.begin("vm", "modify"):
            assert (root / "jobs.db").is_file()
    finally:
        os.umask(before)
    assert mode(root) == 0o750


def test_root_does_not_create_parent_directories(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paths, "ROOT_DIRECTORY", root / "below")
    with pytest.raises(ConfigError, match=r"cannot be created: .*No such file"):
        connect()
    assert not root.exists()


# -- configured paths, and calls that create nothing ----------------------------------------------


def test_directory_of_a_configured_path_is_not_created(root: Path, user: Path) -> None:
    for path in (str(root / "jobs.db"), load().section.path[:]):
        assert not isinstance(load({"sqlite": {"path": path}}).section.path, paths.DefaultPath)
        with pytest.raises(ConfigError, match="create the directory"):
            connect({"sqlite": {"path": path}})
        assert not Path(path).parent.exists()


def test_load_resolves_the_default_path_once_and_creates_nothing(
    user: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    settings = load({"sqlite": {"busy_timeout": 3}})
    assert list(user.iterdir()) == []
    monkeypatch.setenv("HOME", str(tmp_path))
    for candidate in (settings, pickle.loads(pickle.dumps(settings))):
        assert f"path='{user}/.local/state/distjob/jobs.db'" in repr(candidate)
        connect(candidate).close()
        shutil.rmtree(user / ".local")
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
    user: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "distjob.yaml"
    file.write_text("sqlite: {path: jobs.db}")
    path = user / ".local" / "state" / "distjob" / "jobs.db"

    def lines(*options: str) -> list[str]:
        result = invoke("config", "path", *options)
        assert (result.exit_code, result.stderr) == (0, "")
        return result.stdout.splitlines()

    stdout = lines()
    assert stdout[:3] == [
        "configuration: none",
        "  neither --config nor DISTJOB_CONFIG names a file",
        f"store: sqlite {path}",
    ]
    assert "$HOME/.local/state/distjob, as XDG_STATE_HOME is not set" in stdout[3]
    assert f"{path.parent} is missing, and will be created on first use" in stdout[3]
    assert list(user.iterdir()) == []
    connect().close()
    assert "missing" not in lines()[3]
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


def test_config_path_shows_the_default_for_root(root: Path) -> None:
    stdout = invoke("config", "path").output
    assert f"store: sqlite {root / 'jobs.db'}\n  sqlite.path is not set; this is root's" in stdout


def test_schema_describes_the_default_paths_but_declares_no_default() -> None:
    path = json_schema()["$defs"]["SqliteSettings"]["properties"]["path"]
    assert "default" not in path
    assert "/var/lib/distjob/jobs.db" in path["description"]
    assert "$XDG_STATE_HOME" in path["description"]
