"""A user's tests of the fixture ``distjob_store``. tests/fault/test_pytest_plugin.py runs them."""

import asyncio
import multiprocessing
import os
import subprocess
import sys

import pytest

import distjob
from distjob import BackendUnavailable, BadRequest, LeaseLost
from distjob.config import load

CHILD = """
import sys, distjob
with distjob.connect("real.yaml") as jobs:
    for line in sys.stdin:
        try:
            exec(line)
            print("ok", flush=True)
        except distjob.DistjobError as error:
            print(type(error).__name__, flush=True)
"""


@pytest.fixture
def distjob_store_settings():
    return {
        "namespace": "prod",
        "store_id": "${NOT_SET}",
        "backend": "memory",
        "memory": {"name": "real"},
        "session": {"ttl": 40},
        "limits": {"*/out": 2},
        "history": True,
    }


@pytest.fixture
def child(distjob_store):
    """Provide a function that runs a statement in another process, and returns its outcome."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", CHILD], text=True, **pipes) as process:

        def run(statement):
            print(statement, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield run


def test_own_settings_apply_to_the_requested_store(distjob_store, request):
    settings = distjob_store.settings
    assert settings == load(distjob_store.path) == load(None)
    assert request.node.name.endswith(f"[{settings.backend}]")
    assert settings.namespace.startswith("test-")
    assert (settings.limits, settings.history) == ({"*/out": 2}, True)


LEFT_OPEN = []


@pytest.mark.parametrize("repeat", range(2))
def test_no_job_or_session_outlives_its_test(distjob_store, repeat):
    for old in LEFT_OPEN:
        with pytest.raises(distjob.ClientClosed):
            old.end()
    jobs = distjob.connect()
    LEFT_OPEN.append(jobs.begin("kept", "modify"))
    assert not jobs.status("vm").holders
    jobs.begin_async("vm", "backup").detach()
    with pytest.raises(BadRequest, match="no client holds"):
        distjob_store.revoke("vm")


def test_revoke_returns_when_all_holders_know(distjob_store):
    with distjob.connect() as jobs, jobs.begin("other", "modify"):
        for _ in range(5):
            leases = [jobs.begin_async("vm", "backup"), jobs.begin("vm", "query")]
            distjob_store.revoke("vm")
            assert all(lease.lost for lease in leases)


@pytest.mark.parametrize("in_thread", [False, True])
def test_revoke_waits_for_a_holder_on_asyncio(distjob_store, in_thread):
    async def main():
        async with distjob.aio.connect(distjob_store.settings) as jobs:
            lease, revoke = await jobs.begin("vm", "modify"), distjob_store.revoke
            await (asyncio.to_thread(revoke, "vm") if in_thread else revoke("vm"))
            with pytest.raises(LeaseLost):
                lease.check()

    asyncio.run(main())


def test_holder_in_another_process_needs_confirm_false(distjob_store, child):
    assert child("lease = jobs.begin('vm', 'modify')") == "ok"
    with pytest.raises(BadRequest, match="confirm=False"):
        distjob_store.revoke("vm")
    assert child("lease.check(ask=True)") == "ok"
    distjob_store.revoke("vm", confirm=False)
    assert child("lease.end()") == "LeaseLost"


def test_outage_fails_writes_reads_and_connects_and_keeps_jobs(distjob_store, child):
    assert child("pass") == "ok"
    with distjob.connect() as jobs, jobs.begin("held", "modify") as lease:
        with distjob_store.outage():
            with pytest.raises(BackendUnavailable):
                jobs.begin("vm", "modify", wait=0)
            assert child("jobs.status('vm')") == "BackendUnavailable"
            with pytest.raises(BackendUnavailable):
                distjob.connect()
        jobs.begin("vm", "modify").end()
        assert child("jobs.begin('vm', 'modify').end()") == "ok"
        lease.check(ask=True)


def test_outage_on_asyncio(distjob_store):
    async def main():
        async with distjob.aio.connect() as jobs:
            async with distjob_store.outage():
                with pytest.raises(BackendUnavailable):
                    await jobs.begin("vm", "modify", wait=0)
            async with jobs.begin("vm", "modify"):
                pass

    asyncio.run(main())


def test_client_that_lost_its_session_has_another_after_the_outage(distjob_store):
    with distjob.connect() as jobs:
        (connection,) = jobs._router.opened()
        with distjob_store.outage(), connection.runner.lock:
            connection.state.lose_session(connection.state.session, "as if the TTL had passed")
        assert connection.state.session is not None


def test_error_ends_the_outage(distjob_store):
    outage = distjob_store.outage
    with pytest.raises(BadRequest, match="already down"), outage(), outage():
        pass
    distjob.connect().close()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_outage_reaches_a_forked_child(distjob_store):
    context = multiprocessing.get_context("fork")
    step = context.Barrier(2, timeout=60)

    def main():
        with distjob.connect() as jobs:
            step.wait()
            step.wait()
            with pytest.raises(BackendUnavailable):
                jobs.begin("vm", "modify", wait=0)
            step.wait()
            jobs.begin("vm", "modify").end()

    (process := context.Process(target=main, daemon=True)).start()
    step.wait()
    with distjob_store.outage():
        step.wait()
        step.wait()
    process.join()
    assert process.exitcode == os.EX_OK
