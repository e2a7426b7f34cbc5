"""The extra etcd-slim has everything but grpcio, which only ``client=`` needs."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

_PROGRAM = """
import asyncio, sys
sys.modules["grpc"] = None
import distjob, distjob.aio

endpoint, namespace = sys.argv[1:]
settings = {"namespace": namespace, "disposable": True, "etcd": {"endpoints": [endpoint]}}

async def on_asyncio():
    async with distjob.aio.connect(settings) as jobs, jobs.begin("vm", "modify"):
        pass

with distjob.connect(settings) as jobs, jobs.begin("vm", "modify"):
    pass
asyncio.run(on_asyncio())
try:
    distjob.connect(settings, client=object())
except distjob.ConfigError as error:
    print(error)
"""


def test_only_the_full_extra_installs_grpcio():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    assert not any("grpc" in name or "distjob" in name for name in extras["etcd-slim"])
    assert any(name.startswith("grpcio") for name in extras["etcd"])
    assert "distjob-vm[etcd-slim]" in extras["etcd"]


def test_jobs_work_without_grpcio_and_a_client_names_its_extra(etcd_server, fresh_namespace):
    command = [sys.executable, "-c", _PROGRAM, etcd_server.address, fresh_namespace]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "needs the extra distjob-vm[etcd" in output
