"""The recorded results show which tests have run nowhere."""

import subprocess
import sys

import pytest

from support.plugins.tiers import TESTS

INNER = """
import os, pytest

@pytest.mark.xdist_group("group")
@pytest.mark.parametrize("store", ["a@b", pytest.param("c", marks=pytest.mark.skip)])
def test_on_some_stores(store): pass

@pytest.mark.skipif("TOOL" not in os.environ, reason="no tool")
def test_with_tool(): pass

def test_forgotten(): pass
"""


@pytest.mark.third_tier
def test_check_fails_until_each_test_has_run_somewhere(tmp_path):
    (tmp_path / "test_inner.py").write_text(INNER)

    def run(*args, **env):
        env |= {"PYTHONPATH": str(TESTS), "DISTJOB_TEST_RESULTS": "results.tsv"}
        env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        plugins = ["-p", "xdist", "-p", "support.plugins.results"]
        command = [sys.executable, "-m", "pytest", *plugins, *args]
        return subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
        )

    assert run("-n1", "--dist=loadgroup", "-k", "not forgotten").returncode == 0
    check = run("--check-results=results.tsv")
    assert check.returncode == 1
    assert "2 of 4 tests ran nowhere" in check.stdout
    assert "always skipped: test_inner.py::test_with_tool" in check.stdout
    assert "never selected: test_inner.py::test_forgotten" in check.stdout
    assert run("-k", "tool or forgotten", TOOL="1").returncode == 0
    assert run("--check-results=results.tsv").returncode == 0
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('absent')")
    assert "skipped at import: test_module.py" in run("--check-results=results.tsv").stdout
