"""The Redis store over a Unix socket."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
import redis

from distjob import aio, connect
from distjob.errors import BackendUnavailable, ConfigError
from distjob.hooks import Event, Waiting
from distjob.testing.contract.helpers import try_until
from support.servers import RedisSocket

SECRET = "s3cret-p@ss/w?rd"
# `SECRET`, percent-encoded for a URL.
ENCODED = "s3cret-p%40ss%2Fw%3Frd"


@pytest.fixture
def settings(redis_socket: RedisSocket, fresh_namespace: str) -> dict[str, Any]:
    section = {"url": f"{redis_socket.url}?db=3"}
    return {"namespace": fresh_namespace, "backend": "redis", "redis": section, "disposable": True}


@pytest.fixture
def admin(redis_socket: RedisSocket):
    with redis.Redis(unix_socket_path=str(redis_socket.path), db=3) as client:
        yield client


def test_waiter_is_granted_when_the_holder_ends(
    settings: dict[str, Any], admin: Any, fresh_namespace: str
) -> None:
    waiting = threading.Event()

    def hook(event: Event) -> None:
        if isinstance(event, Waiting):
            waiting.set()

    tokens = []

    def wait() -> None:
        with b.begin("vm", "modify", wait=60) as lease:
            tokens.append(lease.token)

    with connect(settings) as a, connect(settings, hooks=[hook]) as b:
        with a.begin("vm", "modify") as lease:
            waiter = threading.Thread(target=wait)
            waiter.start()
            assert waiting.wait(60)
            assert admin.exists(f"distjob:{{{fresh_namespace}}}:vm:vm")
        waiter.join()
    assert tokens > [lease.token]


def test_waiter_is_granted_when_the_holder_ends_on_asyncio(
    settings: dict[str, Any], admin: Any, fresh_namespace: str
) -> None:
    async def wait(jobs: aio.AsyncClient) -> int:
        async with jobs.begin("vm", "modify", wait=60) as lease:
            return lease.token

    async def main() -> None:
        waiting = asyncio.Event()

        def hook(event: Event) -> None:
            if isinstance(event, Waiting):
                waiting.set()

        async with aio.connect(settings) as a, aio.connect(settings, hooks=[hook]) as b:
            async with a.begin("vm", "modify") as lease:
                waiter = asyncio.create_task(wait(b))
                await waiting.wait()
                assert admin.exists(f"distjob:{{{fresh_namespace}}}:vm:vm")
            assert await waiter > lease.token

    asyncio.run(main())


@pytest.mark.parametrize("query", ["", "&username=distjob&password={}"])
def test_credentials_in_the_url_are_used(
    query: str, settings: dict[str, Any], admin: Any, redis_socket: RedisSocket
) -> None:
    admin.execute_command(
        "ACL", "SETUSER", "distjob", "reset", "on", f">{SECRET}", "~*", "&*", "+@all"
    )
    try:
        login = "" if query else "distjob:{}@"
        template = f"unix://{login}{redis_socket.path}?db=3{query}"
        for password in (ENCODED, "other"):
            section = {"url": template.format(password)}
            if password == ENCODED:
                with connect(settings | {"redis": section, "disposable": True}) as jobs:
                    assert jobs.list() == []
                    assert b"user=distjob" in admin.execute_command("CLIENT", "LIST")
            else:
                with pytest.raises(ConfigError, match="authentication failed"):
                    connect(settings | {"redis": section, "disposable": True})
    finally:
        admin.execute_command("ACL", "DELUSER", "distjob")


def test_client_reconnects_after_a_restart(
    settings: dict[str, Any], redis_socket: RedisSocket
) -> None:
    with connect(settings) as jobs:
        lease = jobs.begin("vm", "modify")
        redis_socket.kill()
        with pytest.raises(BackendUnavailable, match=str(redis_socket.path)):
            connect(settings)
        redis_socket.start()
        try_until(lease.end)
        jobs.begin("vm", "modify").end()


def test_config_check_connects_or_names_the_missing_socket(
    settings: dict[str, Any], redis_socket: RedisSocket, tmp_path: Path
) -> None:
    file = tmp_path / "distjob.yaml"
    file.write_text(json.dumps(settings))
    command = [Path(sys.executable).parent / "distjob", "config", "check", file, "--connect"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, "reached redis" in result.stdout) == (0, True), result.stderr
    settings["redis"]["url"] = f"unix://{tmp_path}/nobody.sock"
    file.write_text(json.dumps(settings))
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    # 75 is EX_TEMPFAIL, the exit code for an unavailable store.
    assert (result.returncode, "nobody.sock" in result.stderr) == (75, True), result.stderr
