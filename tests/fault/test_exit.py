"""No finalizer fails while the interpreter shuts down, on any store and in either API."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from support.fixtures.stores import settings_of

# A function of the program in a standard module keeps the program's globals alive until the
# globals of all modules have been set to None.
PREFIX = """
import asyncio, json, socket, sys
import distjob, distjob.aio

resolve = socket.getaddrinfo
socket.getaddrinfo = lambda *args, **options: resolve(*args, **options)
settings = json.loads(sys.argv[1])
"""
PROGRAMS = {
    "blocking": """
with distjob.connect(settings) as closed:
    ended = closed.begin("vm-1", "modify")
    ended.end()
    not_ended = closed.begin("vm-2", "modify")
left_open = distjob.connect(settings)
held = left_open.begin_async("vm-3", "save")
""",
    "asyncio": """
async def main():
    async with distjob.aio.connect(settings) as closed:
        ended = await closed.begin("vm-1", "modify")
        await ended.end()
        not_ended = await closed.begin("vm-2", "modify")
    left_open = await distjob.aio.connect(settings)
    return closed, ended, not_ended, left_open, await left_open.begin_async("vm-3", "save")

kept = asyncio.run(main())
""",
}


@pytest.mark.parametrize("api", PROGRAMS)
@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
def test_clients_and_leases_in_globals_exit_quietly(kind, api, request, tmp_path, fresh_namespace):
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    command = [sys.executable, "-c", PREFIX + PROGRAMS[api], json.dumps(settings)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    assert result.returncode == 0, result.stderr
    assert "Exception ignored" not in result.stderr
    assert "Traceback" not in result.stderr
