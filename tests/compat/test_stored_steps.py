"""A worker continues the steps and cleanups of an earlier release, and keeps its jobs' names."""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing

import pytest

import distjob
from compat.data.controller import CHILDREN, SNAPSHOT
from compat.data.support import HISTORY, load_recording
from compat.test_stored_data import CHANGING, assert_same, each_worker_api, with_steps
from distjob import worker
from distjob.config import load, open_backend
from distjob.rules import codec
from distjob.worker import parts, results
from support.fixtures.stores import plain_settings_of
from support.workers import Worker, ending, module_for, step

pytestmark = [with_steps, pytest.mark.usefixtures("short_intervals")]


class PoolFull(distjob.JobFailed):
    __module__ = "service"  # as in the recording


@pytest.fixture
def settings(store, request, tmp_path, fresh_namespace):
    return plain_settings_of(store, request, tmp_path, fresh_namespace) | {"history": HISTORY}


@pytest.fixture
def recorded(release, settings, tmp_path):
    """Load what `Controller.write_steps` left, and return the recording."""
    return load_recording(release.version, settings, tmp_path / "guard.db", "steps")


def test_recorded_steps_are_read_whole(settings, recorded):
    used = {field for steps in recorded["steps"].values() for field in steps}
    assert used >= {"ended", "cleanups", "possible_cleanups"}
    assert [call["step"] for call in recorded["calls"]] == ["copy"]
    with distjob.connect(settings) as client, closing(open_backend(load(settings))) as store:
        for vm, outcome in recorded["outcomes"].items():
            ignored = CHANGING | ({"state"} if outcome["state"] == "running" else set())
            assert_same(outcome, worker.outcome(client, vm, outcome["ticket"]), ignored)
        for vm, steps in recorded["steps"].items():
            stored = store.read(vm)
            more = codec.decode(vm, stored.version, stored.value).async_.more
            assert_same(steps, results.decode(more))
            if vm == "parent":
                assert_same(recorded["calls"], parts.decode(more))


def test_recorded_job_names_stay_in_a_history_that_is_rewritten(settings, recorded, monkeypatch):
    entries = recorded["history"]["entries"]
    assert {entry["job_name"] for entry in entries} == {"export", None}
    assert [job["job_name"] for entry in entries for job in entry["behind"]] == ["export"]
    monkeypatch.setattr("distjob.history.codec.MAX_BATCHES", 1)  # each write encodes all entries
    with distjob.connect(settings) as client:
        assert_same(entries, client.history("past").entries)
        client.begin("past", "modify", api="new").end()
    with distjob.connect(settings) as client:
        assert_same([*entries, {"api": "new"}], client.history("past").entries)


@each_worker_api
def test_worker_repeats_no_recorded_step_and_starts_none_before_a_recorded_cleanup(
    settings, recorded, api
):
    calls, snapshots, errors = defaultdict(list), {}, {}

    def copy(job):
        calls[job.vm].append("copy")
        if job.vm == "parent":
            return module_for(job).delegate(job, "save", CHILDREN, name="export")
        return None

    async def back_up(job):
        snapshots[job.vm] = await step(job, "snapshot", calls[job.vm].append, "snapshot")
        try:
            await step(job, "copy", copy, job)
        except Exception as error:
            errors[job.vm] = error
            raise
        finally:
            await step(job, "delete", calls[job.vm].append, "delete")

    async def export(job):
        calls[job.vm].append("export")

    outcomes = recorded["outcomes"]
    with distjob.connect(settings) as client:
        with Worker(api, settings, {"nightly": back_up, "export": export}):
            states = {vm: ending(client, vm, one["ticket"])[0] for vm, one in outcomes.items()}
        assert client.list() == []
    assert snapshots == dict.fromkeys(recorded["steps"], SNAPSHOT)
    assert {vm: type(error) for vm, error in errors.items()} == {
        "failed": PoolFull,
        "timeout": TimeoutError,
        "invalid": distjob.BadRequest,
        "outside": distjob.JobFailed,
        "thread": distjob.BadRequest,
    }
    assert (str(errors["failed"]), errors["failed"].pool) == ("the pool is full", "cold")
    assert states == {vm: "failed" if vm in errors else "done" for vm in outcomes}
    assert calls == {
        "running": ["copy", "delete"],
        "parent": ["copy", "delete"],
        "running child": ["export"],
        **{vm: ["delete"] for vm in errors},
    }
