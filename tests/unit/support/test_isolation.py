"""The tests use neither the machine's libvirt and distjob, nor the user's settings."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.plugins import isolation
from support.plugins.tiers import TESTS

CATCHES_THE_REFUSAL = """
import contextlib, os

def test():
    with contextlib.suppress(BaseException):
        os.stat("/etc/libvirt")
"""
CONFTEST = """
pytest_plugins = ["support.plugins.isolation"]

def pytest_itemcollected(item):
    from support.plugins.tiers import TIER
    item.stash[TIER] = 1
"""


@pytest.mark.parametrize("method", ["exists", "read_text", "resolve"])
@pytest.mark.parametrize(
    "path",
    ["/etc/libvirt/qemu.conf", "/etc/distjob", "/usr/lib/x86_64-linux-gnu/libvirt/lock-driver"],
)
def test_host_path_is_refused_except_under_another_root(used_host_paths, tmp_path, path, method):
    assert not Path(f"{tmp_path}{path}").exists()
    with pytest.raises(pytest.fail.Exception, match="must not use this machine's"):
        getattr(Path(path), method)()
    assert path.startswith(used_host_paths.pop())


def test_search_for_libvirt_is_refused(used_host_paths):
    with pytest.raises(pytest.fail.Exception, match="must not use this machine's"):
        list(Path("/").glob("usr/lib*/libvirt/connection-driver"))
    assert "/libvirt" in used_host_paths.pop()


@pytest.mark.third_tier
def test_refusal_that_is_caught_still_fails_the_test(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_inner.py").write_text(CATCHES_THE_REFUSAL)
    env = {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest"]
    done = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "the test used this machine's /etc/libvirt;" in done.stdout


def test_only_the_users_settings_are_removed_from_the_environment(monkeypatch):
    removed = ["DISTJOB_CONFIG", "DISTJOB_HOOK_STATE", "LIBVIRT_DEFAULT_URI", "FORCE_COLOR"]
    removed.append("VIRSH_DEFAULT_CONNECT_URI")
    kept = ["PATH", "DISTJOB_TEST_SERVERS", "DISTJOB_REDIS_IMAGE", "DISTJOB_REQUIRE_LIBVIRT"]
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", environment := dict.fromkeys(removed + kept, "1"))
        isolation.pytest_configure()
    assert environment == dict.fromkeys(kept, "1") | isolation.TEST_LIBVIRT
