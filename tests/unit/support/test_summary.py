"""The last lines of a run name what was not tested, and only count the expected skips."""

import subprocess
import sys

import pytest

from support.plugins.tiers import TESTS

MISSING_TOOL = """
import pytest

def pytest_runtest_setup(item):
    if "idle_vm" in item.name:
        pytest.skip("the store needs a tool")
"""


@pytest.mark.second_tier
def test_missing_tool_is_named_and_claims_that_a_store_lacks_are_counted(tmp_path, monkeypatch):
    (tmp_path / "missing_tool.py").write_text(MISSING_TOOL)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    tests = [TESTS / "contract/test_memory.py", "-k", "idle_vm or after_failover or without_a_test"]
    command = [sys.executable, "-m", "pytest", "-p", "missing_tool", *tests]
    output = subprocess.check_output(command, cwd=TESTS.parent, text=True)
    assert output.splitlines()[-3:-1] == [
        "not applicable to their store: 2 tests",
        "NOT TESTED: the store needs a tool (1 test)",
    ]
    assert "claim" not in output
