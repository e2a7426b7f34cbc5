#!/usr/bin/env python3
"""Run the tests with one set of client libraries, on the Python that runs this script.

    .ci/matrix.py newest [PYTEST_ARGS]  the newest libraries
    .ci/matrix.py oldest [PYTEST_ARGS]  the lower bounds in pyproject.toml; needs Python 3.11
    .ci/matrix.py etcd3 [PYTEST_ARGS]   the store contract on python-etcd3

`.ci/run matrix` runs it on each supported Python. The venvs are kept in .matrix.
"""

from __future__ import annotations

import platform
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
TESTS = (
    *("tests/unit", "tests/sim", "tests/contract", "-m", "not third_tier and not dev_extra"),
    *("--part=stores", "--part=other", "--ignore=tests/unit/project"),
)
"""Every store and API, without clusters and without the tests that need the ``dev`` extra."""
ETCD3_TESTS = ("tests/contract/with_etcd3.py",)
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def lower_bounds() -> list[str]:
    """Return constraints that pin each runtime dependency to its lower bound: ``redis==5.3``."""
    extras = PROJECT["optional-dependencies"]
    requirements = PROJECT["dependencies"] + [
        requirement
        for name in extras
        if name not in ("all", "dev", "docs", "test")
        for requirement in extras[name]
    ]
    found = []
    for requirement in requirements:
        if match := re.match(r"([\w.-]+)(?:\[.*?\])?>=([\d.]+)", requirement):
            found.append(f"{match[1]}=={match[2]}")
        elif not requirement.startswith(PROJECT["name"]):
            raise SystemExit(f"pyproject.toml: {requirement!r} has no lower bound")
    return found


def prepare(libraries: str) -> Path:
    """Create a venv with the "oldest" or "newest" libraries, or with "etcd3". Return its Python."""
    folder = ROOT / ".matrix" / f"{platform.python_version()}-{libraries}"
    subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
    python = folder / "bin" / "python"
    constraints = folder / "constraints.txt"
    constraints.write_text("\n".join(lower_bounds()) + "\n" if libraries == "oldest" else "")
    extras = "test,etcd3" if libraries == "etcd3" else "test"
    wheels = ["--only-binary=:all:", "--no-binary=etcd3"]  # etcd3 has no wheel
    args = ["-q", "--no-compile", *wheels, "-c", constraints, "-e", f"{ROOT}[{extras}]"]
    if subprocess.run([python, "-m", "pip", "install", *args], check=False).returncode:
        raise SystemExit(f"cannot install the {libraries} libraries in {folder}")
    return python


def print_versions(python: Path) -> None:
    """Print the installed version of each runtime dependency."""
    freeze = subprocess.check_output([python, "-m", "pip", "freeze"], text=True)
    names = [bound.split("==")[0].lower() for bound in lower_bounds()]
    lines = [line for line in freeze.splitlines() if line.lower().split("==")[0] in names]
    print(*lines, sep="\n", flush=True)


def main() -> int:
    libraries, *args = sys.argv[1:] or [""]
    if libraries not in ("oldest", "newest", "etcd3"):
        print(__doc__)
        return 2
    print(f"Python {platform.python_version()}, {libraries} libraries", flush=True)
    python = prepare(libraries)
    print_versions(python)
    tests = args or (ETCD3_TESTS if libraries == "etcd3" else TESTS)
    return subprocess.run([python, "-m", "pytest", *tests], cwd=ROOT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
