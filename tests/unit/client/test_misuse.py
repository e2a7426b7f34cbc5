"""Tests of the errors and warnings for common mistakes in the use of the API."""

from __future__ import annotations

import asyncio
import copy
import pickle
import sqlite3
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
import redis

import distjob
from distjob import Client, Job, aio, connect
from distjob.config import load
from distjob.errors import BadRequest, ConfigError, JobTimeout
from distjob.hooks.logs import LogHook
from distjob.testing.memory import MemoryServer, MemoryStore
from support.leases import keep


@pytest.fixture
def client() -> Iterator[Client]:
    with Client(MemoryStore(MemoryServer())) as new_client:
        yield new_client


@pytest.mark.parametrize(
    ("kind", "function"), [(Client, "distjob.connect"), (aio.AsyncClient, "distjob.aio.connect")]
)
def test_client_of_anything_but_a_store_says_to_call_connect(kind, function, client, tmp_path):
    url = "redis://:secret@localhost"
    settings = {"redis": {"url": url}}
    # Like a store of 0.1.0, an SQLite connection has the method `commit`.
    with closing(sqlite3.connect(":memory:")) as database, redis.Redis.from_url(url) as server:
        for value in (url, tmp_path, settings, load(settings), server, database, client, None):
            with pytest.raises(BadRequest) as error:
                kind(value)
            assert f"got {type(value).__name__}; call {function}(source)" in str(error.value)
            assert "secret" not in str(error.value)


# -- the memory store, for users' tests ------------------------------------------------------------


@pytest.mark.parametrize(
    "source",
    ["memory://one", {"backend": "memory", "memory": {"name": "one"}}],
)
def test_memory_store_is_shared_by_name(source: Any) -> None:
    with connect(source) as first, connect("memory://one") as second:
        with first.begin("vm", Job.MODIFY) as lease:
            assert second.try_begin("vm", Job.MODIFY) is None
            assert [job.token for job in second.status("vm").holders] == [lease.token]
        second.begin("vm", Job.MODIFY, wait=0).end()
    with connect("memory://other") as third:
        assert third.list() == []


def test_memory_url_works_on_asyncio() -> None:
    async def main() -> None:
        async with aio.connect("memory://both") as jobs, jobs.begin("vm", Job.MODIFY) as lease:
            assert lease.remaining > 0
            assert (await jobs.status("vm")).holders

    asyncio.run(main())


@pytest.mark.parametrize("url", ["memory://a,b", "memory://a/b", "memory://me:word@a"])
def test_memory_url_with_more_than_a_name_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError, match="must be memory://name"):
        connect(url)


# -- connect ---------------------------------------------------------------------------------------


def test_settings_passed_as_keywords_are_rejected_with_a_hint() -> None:
    keywords: Any = {"backend": "redis", "password": "secret"}
    with pytest.raises(
        TypeError, match=r"does not accept backend=, password=; .* one mapping"
    ) as error:
        connect(**keywords)
    assert "secret" not in str(error.value)
    with pytest.raises(TypeError, match="one mapping"):
        asyncio.run(connect_async(**keywords))


async def connect_async(**keywords: Any) -> None:
    async with aio.connect(**keywords):
        pass


@pytest.mark.parametrize("name", ["redis", "redis:/localhost"])
def test_backend_name_used_as_a_path_suggests_a_url(name: str) -> None:
    with pytest.raises(ConfigError, match=r"cannot be read: .* a URL: redis://\.\.\."):
        connect(name)


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("redis://", "begin redis.url with rediss://"),
        ("etcd://", "use https:// in etcd.endpoints"),
        ("zookeeper://", "set zookeeper.tls to true"),
    ],
)
def test_plaintext_connection_to_a_tls_port_suggests_tls(
    url: str, advice: str, certificates: Path
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "server.crt", certificates / "server.key")
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with pytest.raises(ConfigError, match=advice):
            connect(f"{url}127.0.0.1:{server.server_port}")
        server.shutdown()


# -- leases ----------------------------------------------------------------------------------------


def test_lease_reports_its_slot(client: Client) -> None:
    with (
        client.begin("vm", "modify", agent="query") as both,
        client.begin_async("vm2", "save") as async_job,
    ):
        assert (both.slot, async_job.slot, keep(async_job.nested()).slot) == (
            "sync",
            "async",
            "sync",
        )
    assert keep(client.begin_agent("vm3", "query")).slot is distjob.Slot.AGENT


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, pickle.dumps])
def test_lease_cannot_be_copied_or_pickled(client: Client, duplicate: Any) -> None:
    with (
        client.begin("vm", "modify") as lease,
        pytest.raises(TypeError, match=r"belongs to its client.* str\(lease\.fence\)"),
    ):
        duplicate(lease)


async def _async_callback() -> None: ...


@pytest.mark.parametrize("callback", [None, 3, _async_callback])
def test_callback_that_is_not_a_plain_function_is_rejected_at_registration(
    client: Client, callback: Any
) -> None:
    with client.begin_async("vm", "save") as lease, client.begin_many({"a": "modify"}) as leases:
        for register in (lease.on_lost, lease.on_abort, leases.on_lost):
            with pytest.raises(BadRequest, match=r"on_\w+ callback must be a function, got"):
                register(callback)
    with pytest.raises(BadRequest, match="a hook must be a function, got"):
        connect("memory://hooks", hooks=[callback])


def test_hooks_must_be_a_list_of_instances() -> None:
    hooks: Any = LogHook()
    with pytest.raises(BadRequest, match=r"as in hooks=\[Metrics\(\)\]"):
        connect("memory://hooks", hooks=hooks)
    hooks = [LogHook]
    with pytest.raises(BadRequest, match=r"got the class LogHook; use LogHook\(\.\.\.\)"):
        connect("memory://hooks", hooks=hooks)


def test_timeout_says_when_the_same_client_holds_the_job(client: Client) -> None:
    with client.begin("vm", "modify"), pytest.raises(JobTimeout) as error:
        client.begin("vm", "modify", wait=0)
    assert "(held by this same client: another thread or task is using the VM" in str(error.value)
    with client.begin_async("vm", "save"), pytest.raises(JobTimeout) as error:
        client.begin("vm", "modify", wait=0)
    assert "(held by this same client: use nested() to begin a nested job" in str(error.value)


def test_wait_accepts_a_timedelta(client: Client) -> None:
    with client.begin("vm", "modify", wait=timedelta(minutes=1)), pytest.raises(JobTimeout):
        client.begin("vm", "modify", wait=timedelta())
    with client.begin_async("vm2", "save") as async_job:
        assert async_job.wait_abort(timedelta(milliseconds=1)) is None
    # 31536000 seconds are 365 days.
    with pytest.raises(BadRequest, match="from 0 to 31536000, got -60"):
        client.begin("vm", "modify", wait=timedelta(minutes=-1))


def test_timeout_omits_the_same_client_hint_for_another_holder() -> None:
    with connect("memory://two") as first, connect("memory://two") as second:
        with first.begin("vm", "modify"), pytest.raises(JobTimeout) as error:
            second.begin("vm", "modify", wait=0)
        assert "same client" not in str(error.value)


# -- asyncio ---------------------------------------------------------------------------------------


def test_begin_without_await_raises_with_a_hint() -> None:
    async def main() -> None:
        async with aio.connect("memory://late") as jobs:
            opening: Any = jobs.begin("vm", Job.MODIFY)
            with pytest.raises(AttributeError, match=r"'token' .*lease = await jobs\.begin"):
                _ = opening.token
            with (
                pytest.raises(TypeError, match=r"'with' cannot await this call; .*async with"),
                opening,
            ):
                pass
            async with jobs.begin("vm", Job.MODIFY) as lease:
                assert lease.token
            opening = jobs.acquire("pool")
            with pytest.raises(TypeError, match=r"async with jobs\.acquire\("), opening:
                pass

    asyncio.run(main())


def test_connect_without_await_raises_with_a_hint() -> None:
    jobs: Any = aio.connect("memory://late")
    with pytest.raises(AttributeError, match=r"'begin' .*jobs = await distjob\.aio\.connect"):
        jobs.begin("vm", Job.MODIFY)
    with (
        pytest.raises(TypeError, match=r"async with distjob\.aio\.connect\(\.\.\.\) as jobs:"),
        jobs,
    ):
        pass


def test_blocking_connect_in_an_event_loop_warns() -> None:
    async def main() -> None:
        with pytest.warns(RuntimeWarning, match=r"use distjob\.aio") as caught:
            client = connect("memory://loop")
        assert caught[0].filename == __file__
        client.close()
        await asyncio.to_thread(lambda: connect("memory://loop").close())

    asyncio.run(main())


def test_blocking_client_used_in_an_event_loop_warns_once() -> None:
    async def main() -> None:
        await asyncio.to_thread(lambda: client.begin("vm-1", Job.MODIFY).end())
        with pytest.warns(RuntimeWarning, match=r"no other task runs: use distjob\.aio") as caught:
            lease = client.begin("vm-1", Job.MODIFY)
        assert [warning.filename for warning in caught] == [__file__]
        lease.end()

    with connect("memory://loop") as client:
        asyncio.run(main())


# -- unclosed clients ------------------------------------------------------------------------------


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("ending", "warns"),
    [("", True), ("client.close()", False), ("import os; os.fork() or os._exit(0)", True)],
)
def test_unclosed_client_warns_once_at_exit(ending: str, warns: bool) -> None:
    script = f"import distjob; client = distjob.connect('memory://x')\n{ending}"
    command = [sys.executable, "-W", "always::ResourceWarning", "-c", script]
    result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert result.stderr.count("was never closed: it is closed now") == warns


def test_all_unclosed_clients_are_closed_at_exit_although_warnings_raise(tmp_path) -> None:
    url = f"sqlite://{tmp_path}/jobs.db"
    script = f"import distjob; held = [distjob.connect({url!r}).begin(vm, 'modify') for vm in 'ab']"
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", script]
    subprocess.run(command, capture_output=True, check=True, timeout=60)
    with connect(url) as client:
        assert client.list() == []
