#!/usr/bin/env python3
"""Run the tests with the oldest and newest client libraries on each installed Python.

    .ci/matrix.py                       newest and oldest
    .ci/matrix.py newest [PYTEST_ARGS]  the newest libraries, on each Python
    .ci/matrix.py oldest [PYTEST_ARGS]  the oldest libraries, on the first Python that has wheels
    .ci/matrix.py etcd3 [PYTEST_ARGS]   the store contract on python-etcd3, on the first Python

The oldest libraries are the lower bounds in pyproject.toml. Interpreters are searched on the PATH
and in pyenv. The venvs are kept in .matrix.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
TESTS = (
    *("tests/unit", "tests/sim", "tests/contract", "-m", "not third_tier and not dev_extra"),
    *("--part=stores", "--part=other", "--ignore=tests/unit/project"),
)
"""Every store and API, without clusters and without the tests that need the ``dev`` extra."""
ETCD3_TESTS = ("tests/contract/with_etcd3.py",)
NOT_INSTALLABLE = "the libraries cannot be installed"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def find_pythons() -> dict[str, str]:
    """Return the path of a working interpreter for each supported version that is installed."""
    found = {}
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")) / "versions"
    for version in PYTHONS:
        pyenv_paths = (str(path) for path in sorted(pyenv.glob(f"{version}.*/bin/python")))
        for candidate in (shutil.which(f"python{version}"), *pyenv_paths):
            if candidate and is_usable(candidate, version):
                found[version] = candidate
                break
    return found


def is_usable(python: str, version: str) -> bool:
    """Return whether ``python`` runs, has ``version`` and can create venvs.

    A pyenv shim on the PATH may point to no interpreter.
    """
    script = "import ensurepip, sys, venv; print('%d.%d' % sys.version_info[:2])"
    process = subprocess.run([python, "-c", script], capture_output=True, text=True, check=False)
    return process.returncode == 0 and process.stdout.strip() == version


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


def prepare(python: str, version: str, libraries: str) -> Path | None:
    """Create a venv with the "oldest" or "newest" libraries, or with "etcd3".

    Returns the venv's interpreter, or None if the libraries cannot be installed.
    """
    folder = ROOT / ".matrix" / f"{version}-{libraries}"
    subprocess.run([python, "-m", "venv", "--clear", folder], check=True)
    venv_python = folder / "bin" / "python"
    constraints = folder / "constraints.txt"
    constraints.write_text("\n".join(lower_bounds()) + "\n" if libraries == "oldest" else "")
    extras = "test,etcd3" if libraries == "etcd3" else "test"
    wheels = ["--only-binary=:all:", "--no-binary=etcd3"]  # etcd3 has no wheel
    args = ["-q", "--no-compile", *wheels, "-c", constraints, "-e", f"{ROOT}[{extras}]"]
    process = subprocess.run([venv_python, "-m", "pip", "install", *args], check=False)
    return venv_python if process.returncode == 0 else None


def run(python: str, version: str, libraries: str, args: list[str]) -> str:
    """Run pytest in a new venv, and return the result as text for the summary."""
    print(f"\n== Python {version}, {libraries} libraries", flush=True)
    venv_python = prepare(python, version, libraries)
    if venv_python is None:
        return NOT_INSTALLABLE
    freeze = subprocess.run(
        [venv_python, "-m", "pip", "freeze"], capture_output=True, text=True, check=True
    ).stdout
    names = [re.split(r"[=]=", bound)[0].lower() for bound in lower_bounds()]
    print(*(line for line in freeze.splitlines() if line.lower().split("==")[0] in names), sep="\n")
    process = subprocess.run([venv_python, "-m", "pytest", *(args or TESTS)], cwd=ROOT, check=False)
    return "passed" if process.returncode == 0 else f"FAILED, status {process.returncode}"


def main() -> int:
    selection, args = (sys.argv[1:2] or ["all"])[0], sys.argv[2:]
    if selection not in ("all", "oldest", "newest", "etcd3"):
        print(__doc__)
        return 2
    installed = find_pythons()
    if not installed:
        print(f"none of Python {', '.join(PYTHONS)} is installed")
        return 1
    if selection == "etcd3":
        version, python = next(iter(installed.items()))
        result = run(python, version, "etcd3", args or list(ETCD3_TESTS))
        print(f"Python {version}, etcd3: {result}")
        return 0 if result == "passed" else 1
    return run_matrix(selection, installed, args)


def run_matrix(selection: str, installed: dict[str, str], args: list[str]) -> int:
    """Run the tests with the selected libraries, print a summary, and return the exit status."""
    results = {}
    for version, python in installed.items():
        if selection != "oldest":
            results[version, "newest"] = run(python, version, "newest", args)
    if selection != "newest":
        for version, python in installed.items():
            results[version, "oldest"] = run(python, version, "oldest", args)
            if results[version, "oldest"] != NOT_INSTALLABLE:
                break
    print("\n== Matrix")
    for version in PYTHONS:
        for libraries in ("oldest", "newest"):
            if (version, libraries) in results:
                print(f"Python {version}, {libraries} libraries: {results[version, libraries]}")
        if version not in installed:
            print(f"Python {version}: not installed")
    return (
        0
        if "passed" in results.values()
        and not any("FAILED" in result for result in results.values())
        else 1
    )


if __name__ == "__main__":
    sys.exit(main())
