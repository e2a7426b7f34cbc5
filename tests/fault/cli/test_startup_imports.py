"""Test that a command imports no slow module that it does not use, on every real store."""

from __future__ import annotations

import os

import pytest

from distjob.config import load
from support.cli import process


@pytest.mark.second_tier
@pytest.mark.parametrize("config", ["sqlite", "redis", "etcd", "zookeeper"], indirect=True)
def test_run_does_not_import_unneeded_modules(config) -> None:
    unneeded = {"distjob.history.dates", "distjob.cli.libvirt.command", "distjob.hypervisor"}
    if load(config).backend != "redis":  # redis-py imports asyncio itself
        unneeded.add("asyncio")
    args = "--config", config, "run", "vm", "--job", "modify", "--", "true"
    result = process(*args, env=os.environ | {"PYTHONPROFILEIMPORTTIME": "1"}, capture_output=True)
    assert result.returncode == 0, result.stderr
    imported = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert "distjob.sync.client" in imported
    assert imported & unneeded == set()
