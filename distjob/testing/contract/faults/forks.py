"""Fault tests for ``fork``: a child process must not use or disturb its parent's store.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
"""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from distjob.testing.contract.faults.base import TIMEOUT, TTL, FaultFixtures
from distjob.testing.contract.faults.harness import At, Harness

_BLOCKING_SCRIPT = """
import json, os, sys
from distjob.config import load, open_backend
from distjob.errors import BackendUnavailable
settings, action = load(json.loads(sys.argv[1])), sys.argv[2]
store = open_backend(settings)
session = store.open_session(10.0, "me")
if not (child := os.fork()):
    if action == "use":
        operations = (
            lambda: store.read("vm"),
            lambda: store.commit("vm", 0, b"child", session, ()),
            lambda: store.receive(session, 5.0),
            lambda: store.keep_alive(session),
            lambda: store.settle(session),
            lambda: store.close_session(session),
            lambda: list(store.scan()),
        )
        for operation in operations:
            try:
                operation()
            except BackendUnavailable as error:
                assert "fork" in str(error), error
            else:
                raise AssertionError("a child has used the store of its parent")
        store.interrupt()
        store.close()
    if action == "reopen":
        reopened = open_backend(settings)
        assert reopened.remaining([session])[session] > 0
        reopened.close()
    sys.exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
assert store.read("vm").version == 0
reply = store.commit("vm", 0, b"x", session, (session,))
assert [event.version for event in store.receive(session, 5.0)] == [reply.version]
assert store.keep_alive(session)
"""

_ASYNCIO_SCRIPT = """
import asyncio, json, os, sys
from distjob.config import load, open_backend_async
from distjob.errors import BackendUnavailable
settings = load(json.loads(sys.argv[1]))

async def parent():
    store = await open_backend_async(settings)
    session = await store.open_session(10.0, "me")
    if not (child := os.fork()):
        for operation in (store.read("vm"), store.receive(session, 5.0), store.keep_alive(session)):
            try:
                await operation
            except BackendUnavailable as error:
                assert "fork" in str(error), error
            else:
                raise AssertionError("a child has used the store of its parent")
        store.interrupt()
        await store.close()
        os._exit(7)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in map(int, sys.argv[2].split(",")), code
    reply = await store.commit("vm", 0, b"x", session, (session,))
    assert [event.version for event in await store.receive(session, 5.0)] == [reply.version]
    await store.close()

asyncio.run(parent())
"""


class Forks(FaultFixtures):
    """A child that uses an inherited store gets an error, and the parent keeps working.

    Each test runs a script in a new process. In the scripts, version 0 means "no value", and exit
    code 7 shows that the child ran to its end.
    """

    @pytest.mark.parametrize("action", ["exit", "use", "reopen"])
    def test_forked_child_neither_hangs_nor_disturbs_parent(
        self, harness: Harness, namespace: str, action: str
    ) -> None:
        """The parent exits without closing its store, which must not hang either."""
        harness.need("fork")
        run_script(harness, namespace, _BLOCKING_SCRIPT, action)

    def test_forked_child_cannot_use_asyncio_store(self, harness: Harness, namespace: str) -> None:
        harness.need("fork")
        run_script(
            harness, namespace, _ASYNCIO_SCRIPT, ",".join(map(str, harness.ends_of_a_forked_child))
        )


def run_script(harness: Harness, namespace: str, program: str, *arguments: str) -> None:
    """Run ``program`` in a new process with the server's settings, and assert that it succeeds."""
    at = At(address=harness.address, namespace=namespace, ttl=TTL, timeout=TIMEOUT)
    command = [sys.executable, "-W", "ignore", "-c", program]
    command += [json.dumps(harness.settings(at)), *arguments]
    result = subprocess.run(command, timeout=60, check=False, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
