"""The child processes of a user's test use that test's store, whichever store they name.

test_pytest_plugin.py has the children of multiprocessing.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support import user_project
from support.user_project import ROOT, run_tests

pytestmark = [pytest.mark.timeout(900), pytest.mark.second_tier]
project = user_project.project

PRELUDE = """
import asyncio, os, shutil, subprocess, sys, distjob, pytest
from pathlib import Path
PROGRAM = [sys.executable, "program.py"]

@pytest.fixture
def busy(distjob_store):
    with distjob.connect() as jobs, jobs.begin("vm-42", "modify") as lease:
        yield lease

def output(command, **options):
    return subprocess.check_output(command, text=True, **options)
"""
PROGRAM = """
import sys, distjob
if "--late" in sys.argv:
    input()
with distjob.connect("real.yaml") as jobs:
    print(len(jobs.status("vm-42").holders))
"""


def passes(tests: str, count: int, program: str = PROGRAM) -> bool:
    Path("program.py").write_text(program)
    return f"{count} passed" in run_tests(PRELUDE + tests)


def test_child_replaces_only_the_store_and_the_keys_of_the_test():
    Path("real.yaml").write_text("{sqlite: {path: real.db}, limits: {pool: 7}, job: {wait: 9}}")
    program = """
import asyncio, os, distjob, distjob.aio
async def holders(source):
    async with distjob.aio.connect(source) as jobs:
        return (await jobs.status("vm-42")).holders
secret = {"redis": {"password_file": "missing"}}
for source in None, "real.yaml", f"sqlite://{os.getcwd()}/real.db", "memory://own", secret:
    with distjob.connect(source) as jobs:
        assert jobs.status("vm-42").holders and asyncio.run(holders(source)), source
with distjob.connect("real.yaml", client=dict) as jobs, jobs.acquire("pool", shared=True) as permit:
    assert (permit.limit, jobs._state.wait) == (7, 3)
"""
    tests = """
@pytest.fixture
def distjob_store_settings(): return {"job": {"wait": 3}}
def test(busy): output(PROGRAM)
"""
    assert passes(tests, 1, program)
    assert not Path("real.db").exists()


def test_store_is_inherited_however_the_child_is_started():
    tests = """
def test_grandchild(busy):
    assert output(["sh", "-c", '"$@"; true', "sh", *PROGRAM]) == "1\\n"

def test_without_subprocess(busy, capfd, monkeypatch):
    monkeypatch.undo()
    os.waitpid(os.posix_spawn(sys.executable, PROGRAM, os.environ), 0)
    assert capfd.readouterr().out == "1\\n"

def test_own_environment(busy):
    assert output(PROGRAM, env=(own := {"DISTJOB_CONFIG": "real.yaml"})) == "1\\n"
    assert own == {"DISTJOB_CONFIG": "real.yaml"}

def test_own_environment_on_asyncio(busy):
    async def main():
        child = await asyncio.create_subprocess_exec(*PROGRAM, env={}, stdout=subprocess.PIPE)
        return await child.communicate()
    assert asyncio.run(main())[0] == b"1\\n"

def test_cleared_environment(busy):
    from unittest import mock
    with mock.patch.dict(os.environ, clear=True), distjob.connect("real.yaml") as jobs:
        assert jobs.status("vm-42").holders and output(PROGRAM) == "1\\n"
"""
    assert passes(tests, 5)
    assert not Path("real.db").exists()


def test_child_that_outlives_its_test_never_uses_another_store():
    tests = """
LATE = []
@pytest.mark.parametrize("is_deleted", [False, True])
def test_first(distjob_store, is_deleted):
    with distjob.connect() as jobs:
        jobs.begin_async("vm-42", "backup").detach()
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    LATE.append((subprocess.Popen([*PROGRAM, "--late"], text=True, **pipes), distjob_store.path))

def test_next(distjob_store):
    (kept, _), (deleted, path) = LATE
    shutil.rmtree(path.parent)
    assert kept.communicate("\\n") == ("1\\n", "")
    assert "ConfigError: a test has started this process" in deleted.communicate("\\n")[1]
"""
    assert passes(tests, 3)
    assert not Path("real.db").exists()


def test_child_of_a_later_test_without_the_fixture_uses_the_store_that_it_names():
    tests = """
def test_with_the_fixture(busy): pass
@pytest.mark.parametrize("env", [None, {}])
def test_without_the_fixture(env):
    Path("real.db").unlink(missing_ok=True)
    assert output(PROGRAM, env=env) == "0\\n" and Path("real.db").exists()
"""
    assert passes(tests, 3)


def test_commands_use_the_store_of_the_test():
    Path("secret.yaml").write_text("redis: {password_file: missing}")
    tests = """
def command(line, status=0):
    words = [sys.executable, "-m", "distjob", *line.split()]
    result = subprocess.run(words, capture_output=True, text=True)
    assert result.returncode == status, result.stderr
    return result.stdout

def test(busy, distjob_store):
    url = f"sqlite://{os.getcwd()}/real.db"
    for option in "--config real.yaml", f"--store {url}", "--config secret.yaml":
        assert "vm-42" in command(f"ls {option}")
    command("run vm-42 --literal --job modify --wait 0 --config real.yaml -- true", 75)
    assert distjob_store.settings.namespace in command("config path --config real.yaml")
    assert "real.db" in command("config check real.yaml --connect")
    for name in "init", "migrate", "doctor":  # these open the store without connect
        command(f"{name} --config real.yaml")
"""
    assert passes(tests, 1)
    assert not Path("real.db").exists()


def test_only_the_check_of_a_file_loads_settings_without_the_redirection():
    """A command that calls `load` and `open_backend` would reach the real store from a test."""
    files = (ROOT / "distjob/cli").rglob("*.py")
    imports = re.compile(r"from distjob\.config import .*\bload\b")
    assert [file.name for file in files if imports.search(file.read_text())] == ["config.py"]
