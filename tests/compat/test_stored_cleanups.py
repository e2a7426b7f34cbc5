"""A worker continues the marked cleanups, latest steps and abort checks of an earlier release.

`Controller.write_cleanups` has left the jobs, with the handlers of `Service`.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing
from subprocess import CalledProcessError

import pytest

import distjob
from compat.data.controller import REPLICAS, Service
from compat.data.support import HISTORY, load_recording
from compat.releases import WITH_CLEANUPS, WITH_RESERVATIONS
from compat.test_stored_data import (
    CHANGING,
    assert_same,
    each_release,
    each_worker_api,
    with_cleanups,
)
from distjob import worker
from distjob.config import load, open_backend
from distjob.rules import codec
from distjob.worker import parts, results
from support import workers
from support.fixtures.stores import plain_settings_of
from support.wait import until
from support.workers import Worker, do, ending, in_thread, module_for, retry

pytestmark = pytest.mark.usefixtures("short_intervals")


class RepairedService(Service):
    """The recorded handlers, whose steps now succeed. It notes their calls and errors, by VM."""

    def __init__(self):
        super().__init__(workers, self.succeed)
        self.calls, self.errors = defaultdict(list), {}

    async def succeed(self, job, name):
        if name != "log":  # it is no step, so each attempt repeats it
            self.calls[job.vm].append(name)
        if name == "delete" and job.vm in REPLICAS:
            replicas = dict.fromkeys(REPLICAS[job.vm])
            await do(module_for(job).delegate(job, "save", replicas, name="purge"))

    async def nightly(self, job):
        try:
            await super().nightly(job)
        except Exception as error:
            self.errors[job.vm] = error
            raise


@pytest.fixture
def settings(store, request, tmp_path, fresh_namespace):
    return plain_settings_of(store, request, tmp_path, fresh_namespace) | {"history": HISTORY}


@pytest.fixture
def recorded(release, settings, tmp_path):
    return load_recording(release.version, settings, tmp_path / "guard.db", "cleanups")


@pytest.fixture
def tickets(recorded):
    return {vm: outcome["ticket"] for vm, outcome in recorded["outcomes"].items()}


@pytest.fixture
def client(settings, recorded):
    with distjob.connect(settings) as client:
        yield client


@with_cleanups
def test_recorded_cleanups_are_read_whole(settings, recorded, client):
    assert {field for steps in recorded["steps"].values() for field in steps} >= {
        *("latest", "abort_seen", "most_checks", "aborted"),
        *("failed_cleanups", "repeats", "to_repeat", "after_failed_cleanup"),
    }
    assert [call["cleanup"] for call in recorded["calls"]] == [1]
    for vm, outcome in recorded["outcomes"].items():
        ignored = CHANGING | ({"state"} if outcome["state"] == "running" else set())
        assert_same(outcome, worker.outcome(client, vm, outcome["ticket"]), ignored)
    with closing(open_backend(load(settings))) as store:
        for vm, steps in recorded["steps"].items():
            stored = store.read(vm)
            more = codec.decode(vm, stored.version, stored.value).async_.more
            assert_same(steps, results.decode(more))
            if vm == "delegating":
                assert_same(recorded["calls"], parts.decode(more))


@each_release(WITH_CLEANUPS)
def test_recorded_rollback_gets_its_own_attempts_unless_it_has_had_them(
    release, settings, client, tickets
):
    attempts = {}

    async def work(job, name):
        attempts[job.vm, name] = job.accepted.attempts

    with Worker("blocking", settings, Service(workers, work).handlers()):
        assert ending(client, "rolling back", tickets["rolling back"])[0] == "failed"
    # "thaw" was running when its worker died, and "delete" starts now.
    assert attempts["rolling back", "thaw"] == (2 if release in WITH_RESERVATIONS else 1)
    assert attempts["rolling back", "delete"] == 1


@each_worker_api
@with_cleanups
def test_worker_ends_each_recorded_job_as_an_uninterrupted_run_would(
    settings, client, tickets, api
):
    service = RepairedService()
    with Worker(api, settings, service.handlers()):
        endings = {vm: ending(client, vm, ticket) for vm, ticket in tickets.items()}
    assert {vm: (endings[vm][0], service.calls[vm]) for vm in tickets} == {
        "finishing": ("done", ["thaw", "delete"]),
        "rolling back": ("failed", ["thaw", "delete"]),
        "rolled back": ("failed", []),
        "aborted": ("aborted", ["thaw", "delete"]),
        "delegating": ("aborted", ["delete"]),
        "first replica": ("done", ["purge"]),
        "second replica": ("done", ["purge"]),
        "frozen": ("given up", []),
        "undeleted": ("given up", []),
        "failed replica": ("failed", []),
        "stopping": ("done", ["stop", "resize", "start"]),
        "skipping": ("done", ["start"]),  # the first attempt has seen the abort request
        "polling": ("done", ["start"]),  # its abort request has come after the checks
    }
    assert {vm.vm for vm in client.list()} == {"frozen", "undeleted"}
    assert endings["rolled back"] == ("failed", "JobFailed", "the pool is full")
    # The error of its step was the answer to the abort request, and so is not reported.
    assert endings["aborted"] == ("aborted", None, "a mistake")
    error = service.errors["rolling back"]
    assert (type(error), error.args, error.stderr) == (CalledProcessError, (1, "cp"), b"full \xff")


@each_worker_api
@each_release(WITH_CLEANUPS)
def test_retry_repeats_only_the_recorded_cleanup_that_has_failed(settings, client, tickets, api):
    service = RepairedService()
    with Worker(api, settings, service.handlers()):
        for vm in ("frozen", "undeleted"):
            retry(client, vm)
            assert ending(client, vm, tickets[vm])[0] == "done"
    assert (service.calls["frozen"], service.calls["undeleted"]) == (["thaw"], ["delete"])
    assert service.calls["failed replica"] == ["purge"]  # a new job replaces the failed one


@each_release(WITH_CLEANUPS)
def test_job_keeps_its_vm_if_the_handler_skips_its_recorded_failed_cleanup(
    settings, client, tickets
):
    service = RepairedService()

    async def without_thaw(job):
        for name in ("snapshot", "freeze", "copy"):
            await service.step(job, name)
        await service.step(job, "delete", cleanup=True)

    retry(client, "frozen")
    with Worker("blocking", settings, {"nightly": without_thaw}):
        state, _, reason = ending(client, "frozen", tickets["frozen"])
    assert state == "given up"
    assert reason.endswith("has not reached its step 'thaw'")


@each_release(WITH_CLEANUPS)
def test_job_keeps_its_vm_if_the_handler_misses_its_recorded_latest_step(settings, client, tickets):
    async def with_check(_job):
        raise distjob.JobFailed("the guest is not running")

    with Worker("blocking", settings, {"resize": with_check}):
        state, _, reason = ending(client, "stopping", tickets["stopping"])
    assert state == "given up"
    assert reason.endswith("has not reached its step 'stop'")


@each_release(WITH_CLEANUPS)
def test_abort_spares_the_jobs_of_a_recorded_cleanup_that_no_longer_lists_them(
    settings, client, tickets
):
    def has_seen_first_end():
        return client.status("delegating").long.progress.done

    async def work(job, _name):
        # Last until the parent has looked at both jobs, and could have aborted this one.
        if job.vm == "second replica":
            await in_thread(job, until, has_seen_first_end)
            aborts.append(client.status(job.vm).long.abort)

    aborts = []
    with Worker("blocking", settings, Service(workers, work).handlers()):
        assert ending(client, "delegating", tickets["delegating"]) == ("aborted", None, "a mistake")
    assert aborts == [None]
