"""The etcd store in forked children, next to other stores, and at interpreter shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import subprocess
import sys
from typing import Any

import grpc

from distjob.store import ABSENT
from distjob_etcd import EtcdSettings, backend
from support.backends.etcd import TTL, commit_waking, open_async_etcd, open_etcd, store_on_channel
from support.servers import EtcdNode
from support.wait import until


def test_close_frees_the_watch_call_without_garbage_collection(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """At shutdown, grpcio's threads are gone, so finalizing a call may deadlock on its lock."""
    before = {id(call) for call in live_grpc_calls()}
    gc.disable()
    try:
        with store_on_channel("threads", etcd_server.address, fresh_namespace) as store:
            session = store.open_session(TTL, "me")
            commit_waking(store, session)
            assert store.receive(session, 5.0)
        until(lambda: {id(call) for call in live_grpc_calls()} <= before)
    finally:
        gc.enable()


def live_grpc_calls() -> list[Any]:
    """Return the gRPC call objects that have not been freed."""
    kinds = {grpc.Call, grpc.RpcError}
    return [obj for obj in gc.get_objects() if kinds <= set(type(obj).__mro__)]


# The script makes the assertions. A child that passes exits with 7.
_FORK_SCRIPT = """
import asyncio, os, sys
from distjob.config import load, open_backend_async
from distjob.errors import BackendUnavailable
etcd = {"endpoints": [sys.argv[1]]}
settings = load({"disposable": True, "namespace": sys.argv[2], "etcd": etcd})

def connect():
    return open_backend_async(settings)

async def fails(words, *verbs):
    for verb in verbs:
        try:
            await verb
        except BackendUnavailable as error:
            assert words in str(error), error
        else:
            raise AssertionError

async def one():
    store = await connect()
    await store.read("vm")
    await store.close()

def ended(child):
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == 7, code

def forked(does):
    if not (child := os.fork()):
        asyncio.run(does())
        os._exit(7)
    ended(child)

async def parent():
    store = await connect()
    session = await store.open_session(10.0, "me")
    child = os.fork()
    if not child:
        await fails("before a fork", store.read("vm"), store.receive(session, 5.0))
        await fails("a forked child must start its own", connect())
        store.interrupt()
        await store.close()
        os._exit(7)
    ended(child)
    reply = await store.commit("vm", 0, b"x", session, (session,))
    assert [event.version for event in await store.receive(session, 5.0)] == [reply.version]
    await store.close()

forked(one)
asyncio.run(parent())
forked(one)
"""


_UNCLOSED_STORE_SCRIPT = """
import asyncio, sys
from distjob.config import load, open_backend_async
etcd = {"endpoints": [sys.argv[1]]}
settings = load({"disposable": True, "namespace": sys.argv[2], "etcd": etcd})

async def main():
    store = await open_backend_async(settings)
    session = await store.open_session(10.0, "me")
    await store.commit("vm", 0, b"x", session, (session,))

for _ in range(3):
    asyncio.run(main())
"""


def test_loop_that_ends_with_an_open_store_prints_no_traceback(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    command = [sys.executable, "-c", _UNCLOSED_STORE_SCRIPT, etcd_server.address, fresh_namespace]
    result = subprocess.run(command, timeout=60, check=True, capture_output=True, text=True)
    assert "Traceback" not in result.stderr


def test_forked_child_cannot_use_the_asyncio_store_of_its_parent_but_can_open_its_own(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    command = [sys.executable, "-c", _FORK_SCRIPT, etcd_server.address, fresh_namespace]
    subprocess.run(command, timeout=60, check=True, capture_output=True)


def test_blocking_and_asyncio_stores_work_in_one_process(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """The blocking store is used while the event loop is running."""
    section = EtcdSettings(endpoints=(etcd_server.address,))

    async def steps() -> None:
        store = await open_async_etcd(section, fresh_namespace)
        session = await store.open_session(TTL, "me")
        with contextlib.closing(open_etcd(section, fresh_namespace)) as blocking:
            await store.commit("vm", ABSENT, b"x", session, ())
            assert [vm for vm, _ in blocking.scan()] == ["vm"]
            assert backend.examine is not None
            assert list(backend.examine(blocking))
        await store.close()

    asyncio.run(steps())
