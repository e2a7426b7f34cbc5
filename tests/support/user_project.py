"""Run pytest with distjob's plugin in a user's project. Import `project` to get its folder."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "docs/examples/flask"
SUITE = (ROOT / "tests/scripts/plugin_suite.py").read_text()
ONE_TEST = "def test(distjob_store): pass\n"
PYTEST = (sys.executable, "-m", "pytest", "-p", "distjob", "-W", "error", "--basetemp=tmp")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in an empty folder, without this run's pytest settings and plugins."""
    monkeypatch.chdir(tmp_path)
    Path("pytest.ini").touch()
    Path("real.yaml").write_text("sqlite: {path: real.db}")
    for name in list(os.environ):
        if name.startswith(("PYTEST_XDIST", "PYTEST_ADDOPTS", "PYTHONPATH")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("DISTJOB_CONFIG", str(tmp_path / "real.yaml"))


def run(*command: str | Path, status: int = 0) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


def run_tests(source: str, *options: str, status: int = 0) -> str:
    Path("test_user.py").write_text(source)
    return run(*PYTEST, *options, status=status)


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


@pytest.fixture
def wheel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Build the wheel, and let pytest find plugins as it does for a user."""
    monkeypatch.delenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path / "dist"]
    subprocess.run(build, cwd=ROOT, check=True)
    return next((tmp_path / "dist").glob("*.whl"))
