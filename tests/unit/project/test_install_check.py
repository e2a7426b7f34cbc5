"""Importing distjob warns if the unrelated PyPI project ``distjob`` shares its directory."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
MIXED_WARNING = "also holds the files of another project"
NO_INIT_WARNING = "has no __init__.py"


@pytest.fixture
def python(tmp_path: Path) -> Callable[..., tuple[str, str]]:
    """Return a function that runs a script with a copy of the package in ``tmp_path``.

    The function returns the script's stdout and stderr.
    """
    ignore = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "distjob", tmp_path / "distjob", ignore=ignore)

    # Remove the checkout from sys.path: it would take precedence over a copy without __init__.py.
    prelude = f"import sys; sys.path = [one for one in sys.path if one != {str(ROOT)!r}]\n"

    def run(script: str, *options: str) -> tuple[str, str]:
        result = subprocess.run(
            [sys.executable, *options, "-c", prelude + script],
            cwd=tmp_path,
            env={"HOME": str(tmp_path)},
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        return result.stdout, result.stderr

    return run


Python = Callable[..., tuple[str, str]]
COMMAND = (
    "import sys; from distjob.cli import main;"
    " sys.argv = ['distjob', 'config', 'path', '--store', 'redis://localhost']; main()"
)
ENTRY_SCRIPTS = [
    "import distjob.sync.client",
    "import distjob.aio",
    "import distjob.config",
    "import distjob.fencing",
    "import distjob_sqlite",
    "import distjob_redis.store_connection",
    COMMAND,
]


@pytest.mark.parametrize("script", ["import distjob", *ENTRY_SCRIPTS])
def test_clean_installation_does_not_warn(python: Python, script: str, tmp_path: Path) -> None:
    _, stderr = python(script, "-W", "error", "-OO")
    assert stderr == ""
    location = python(f"{script}; import distjob; print(distjob.__file__)")
    assert script == COMMAND or location == (f"{tmp_path}/distjob/__init__.py\n", "")


@pytest.mark.parametrize("script", ["import distjob", *ENTRY_SCRIPTS])
def test_warns_if_the_other_project_was_installed_first(
    python: Python, tmp_path: Path, script: str
) -> None:
    (tmp_path / "distjob" / "distjob_core.py").write_text("theirs = True\n")
    _, stderr = python(f"{script}\nimport distjob.aio, distjob.hooks.metrics; distjob.connect")
    assert stderr.count(MIXED_WARNING) == 1
    assert "pip uninstall distjob; pip install --force-reinstall --no-deps .\n" in stderr
    assert "Traceback" not in stderr
    _, stderr = python(script, "-W", "error")
    assert f"RuntimeWarning: {tmp_path}/distjob {MIXED_WARNING}" in stderr


@pytest.mark.parametrize("script", ENTRY_SCRIPTS)
def test_warns_if_the_other_project_was_installed_later(
    python: Python, tmp_path: Path, script: str
) -> None:
    (tmp_path / "distjob" / "distjob_core.py").touch()
    (tmp_path / "distjob" / "__init__.py").write_bytes(b"")
    stdout, stderr = python(script)
    assert stderr.count(MIXED_WARNING) == 1
    assert "Traceback" not in stderr
    assert script != COMMAND or stdout.startswith("configuration: redis://localhost\n")


@pytest.mark.parametrize("script", ENTRY_SCRIPTS)
def test_warns_if_uninstalling_the_other_project_removed_init(
    python: Python, tmp_path: Path, script: str
) -> None:
    (tmp_path / "distjob" / "__init__.py").unlink()
    _, stderr = python(script)
    assert stderr.count(NO_INIT_WARNING) == 1
    assert "Traceback" not in stderr
