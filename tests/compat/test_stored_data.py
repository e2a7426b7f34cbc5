"""The data that each release stored opens on all four stores. data/record.py recorded it."""

from __future__ import annotations

import json
import uuid
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import msgspec
import pytest

import distjob
from compat.data.controller import CHILDREN, EXPORTS, GUESTS, AgentHost
from compat.data.stores import STORES, Settings
from compat.data.support import HISTORY, check_jobs, each_recording, load_recording
from compat.releases import (
    RELEASES,
    WITH_CLEANUPS,
    WITH_FEATURES,
    WITH_MARKERS,
    WITH_STEPS,
    WITH_WORKERS,
    Release,
)
from distjob import worker
from distjob._clients.internal import run_on_shard_of
from distjob.config import load, open_backend_async
from distjob.fencing import Fence, Guard
from distjob.hypervisor.copies import Copies
from distjob.hypervisor.markers import Markers
from distjob.testing.sync_adapter import ProxyClient
from distjob.worker.retry import retry
from support.fixtures.stores import plain_settings_of
from support.workers import Worker, do, ending, module_for

pytestmark = pytest.mark.usefixtures("short_intervals")
each_api = pytest.mark.parametrize("api", ["blocking", "asyncio"])
each_worker_api = pytest.mark.parametrize(
    "api", ["blocking", pytest.param("asyncio", marks=pytest.mark.third_tier)]
)
with_features = each_recording(WITH_FEATURES)
with_workers = each_recording(WITH_WORKERS)
with_markers = each_recording(WITH_MARKERS)
with_steps = each_recording(WITH_STEPS)
with_cleanups = each_recording(WITH_CLEANUPS)
CHANGING = frozenset({"version", "seconds", "progress_seconds", "alive", "left", "needs_owner"})
"""The fields of a status that change with the time, or when the recorded session ends."""


def each_release(releases: list[Release]) -> pytest.MarkDecorator:
    """Like `each_recording`, but the second tier has only SQLite.

    Use it if another test of the second tier reads the same part of a recording on the servers.
    """
    cases = [
        pytest.param(release, store, id=f"{release.version}-{store}", marks=marks)
        for store in STORES
        for marks in [() if store == "sqlite" else pytest.mark.third_tier]
        for release in releases
    ]
    return pytest.mark.parametrize(("release", "store"), cases)


def connect(settings: Settings, api: str) -> Any:
    if api == "asyncio":
        return ProxyClient(partial(open_backend_async, load(settings)))
    return distjob.connect(settings)


def differences(old: Any, new: Any, ignored: frozenset[str], path: str = "") -> list[str]:
    """Compare two JSON values. ``new`` may have additional keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        items = [(key, old[key], new.get(key, "missing")) for key in old.keys() - ignored]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        items = [(index, item, new[index]) for index, item in enumerate(old)]
    else:
        return [] if old == new else [f"{path}: {old!r} is now {new!r}"]
    return [line for key, *pair in items for line in differences(*pair, ignored, f"{path}/{key}")]


def assert_same(recorded: Any, found: Any, ignored: frozenset[str] = frozenset()) -> None:
    assert differences(recorded, msgspec.json.decode(msgspec.json.encode(found)), ignored) == []


@each_api
@each_recording(RELEASES)
def test_recorded_jobs_are_listed_and_can_be_adopted(
    release, store, api, request, tmp_path, fresh_namespace
):
    settings, guard = (
        plain_settings_of(store, request, tmp_path, fresh_namespace),
        tmp_path / "guard.db",
    )
    recording = load_recording(release.version, settings, guard)
    with connect(settings, api) as client:
        check_jobs(client, recording, guard, tokens=store in ("sqlite", "redis"))


@pytest.fixture
def features(release, store, request, tmp_path, fresh_namespace) -> tuple[Settings, Any]:
    """Load what `Controller.write_features` left. Return the settings and the recording."""
    settings = plain_settings_of(store, request, tmp_path, fresh_namespace)
    return settings, load_recording(release.version, settings, tmp_path / "guard.db", "features")


@each_worker_api
@with_features
def test_recorded_resources_histories_and_placements_are_read_whole(features, store, api):
    settings, recorded = features
    # etcd and ZooKeeper give a loaded record a new version, which is the token of its last grant.
    ignored = CHANGING | ({"token"} if store in ("etcd", "zookeeper") else set())
    with connect(settings, api) as client:
        assert_same(recorded["vms"], client.list(), ignored)
        assert_same(recorded["resources"], client.resources(), ignored)
        assert_same(recorded["placements"], client.placements(), CHANGING)
        assert_same(recorded["history"], client.history("past"), frozenset({"enabled", "until"}))


@each_release(WITH_FEATURES)
def test_recorded_permits_are_freed_unless_an_orphan_has_them(features, tmp_path):
    settings, recorded = features
    highest = max(held["token"] for one in recorded["resources"] for held in one["holders"])
    with distjob.connect(settings) as client, Guard(tmp_path / "guard.db", volatile=True) as guard:
        with pytest.raises(distjob.StaleToken):
            guard.admit("exclusive", Fence.parse(recorded["fences"]["stale"]))
        guard.admit("exclusive", Fence.parse(recorded["fences"]["held"]))
        for name in ("pool", "shared", "many", "exclusive"):
            with client.acquire(name) as lease:
                assert lease.token > highest
                guard.admit(name, lease.fence)
        with pytest.raises(distjob.StaleToken):
            guard.admit("exclusive", Fence.parse(recorded["fences"]["held"]))

        client.sweep()
        for name, left in (("backups", "detached"), ("host-a/out", "orphaned")):
            assert [held.left for held in client.resource(name).holders] == [left]
            with pytest.raises(distjob.JobTimeout):
                client.acquire(name, limit=1, wait=0)
        client.discard("detached")
        with client.adopt("orphan", "migration out") as lease:
            assert lease.labels == {"target": "host-b"}
            holders = [held for one in client.resources() for held in one.holders]
            assert [(held.vms, held.alive) for held in holders] == [(("orphan",), True)] * 2
        assert (client.resources(), client.list()) == ([], [])


@with_features
def test_recorded_histories_and_placements_can_be_changed(features):
    settings, recorded = features
    with distjob.connect(settings | {"history": HISTORY}) as client:
        client.begin("past", "modify", api="new").end()
        client.release_claims("host-a", powered_off=True)
    with distjob.connect(settings) as client:
        *old, new = client.history("past").entries
        assert_same(recorded["history"]["entries"], old)
        assert (new.api, new.outcome) == ("new", "ended")
        hosts = {placement.name: placement.hosts for placement in client.placements()}
        assert hosts == {"web-2": ("host-b",), "web-3": ("host-b",)}


@with_features
def test_recorded_identity_is_kept(features):
    settings, recorded = features
    with distjob.connect(settings | {"store_id": recorded["identity"]}) as client:
        client.begin("vm", "modify").end()
    with pytest.raises(distjob.ConfigError, match=recorded["identity"]):
        distjob.connect(settings | {"store_id": str(uuid.uuid4())})


@pytest.fixture
def accepted(release, store, request, tmp_path, fresh_namespace) -> tuple[Settings, Any]:
    """Load what `Controller.write_workers` left. Return the settings and the outcomes."""
    settings = plain_settings_of(store, request, tmp_path, fresh_namespace)
    recording = load_recording(release.version, settings, tmp_path / "guard.db", "workers")
    return settings | {"history": HISTORY}, recording["outcomes"]


@with_workers
def test_recorded_outcomes_and_keys_are_kept(accepted):
    settings, outcomes = accepted
    states = {"waiting", "running", "given up", "done", "failed", "aborted"}
    assert {outcome["state"] for outcome in outcomes.values()} == states
    with distjob.connect(settings) as client:
        for vm, recorded in outcomes.items():
            # A running job is "waiting" once the recorded session has ended.
            ignored = CHANGING | ({"state"} if recorded["state"] == "running" else set())
            assert_same(recorded, worker.outcome(client, vm, recorded["ticket"]), ignored)
        for vm in states:
            kind = "dump" if vm == "waiting" else "backup"
            ticket = worker.accept(client, vm, kind, labels={"pool": "cold"}, key=vm, wait=0)
            assert ticket == outcomes[vm]["ticket"]
        assert all(client.status(vm).idle for vm in ("done", "failed", "aborted"))


@each_worker_api
@each_release(WITH_WORKERS)
def test_worker_continues_the_recorded_jobs_and_repeats_no_finished_one(accepted, api):
    settings, outcomes = accepted
    handled = []

    async def handle(job):
        handled.append((job.vm, job.phase, job.accepted.attempts, dict(job.labels)))
        if job.vm == "parent":
            await do(module_for(job).delegate(job, "save", CHILDREN))

    handlers = dict.fromkeys(("backup", "save", "dump"), handle)
    with distjob.connect(settings) as client:
        assert len(client.resource("backups").holders) == 2
        assert client.status("parent").long.phase == "delegating save"  # not the handler's own
        with Worker(api, settings, handlers):
            for vm in ("waiting", "running", "parent", *CHILDREN):
                assert worker.outcome(client, vm, outcomes[vm]["ticket"], wait=60).state == "done"
        assert ([one.vm for one in client.list()], client.resources()) == (["given up"], [])
    assert sorted(handled) == [
        ("parent", "", 2, {"pool": "cold"}),
        ("running", "copying", 2, {"pool": "cold"}),
        ("running child", "copying", 2, {"target": "b"}),
        ("waiting", "", 1, {"pool": "cold"}),
    ]


@pytest.fixture
def named(release, store, request, tmp_path, fresh_namespace) -> tuple[Settings, Any]:
    """Load what `Controller.write_named` left. Return the settings and the outcomes."""
    settings = plain_settings_of(store, request, tmp_path, fresh_namespace)
    recording = load_recording(release.version, settings, tmp_path / "guard.db", "named")
    return settings | {"history": HISTORY}, recording["outcomes"]


@with_markers
def test_recorded_named_jobs_are_read_whole_and_keep_their_keys(named):
    settings, outcomes = named
    acceptances = [one["status"]["accepted"] for one in outcomes.values() if one["status"]]
    used = {field for one in acceptances for field, value in one.items() if value}
    assert used >= {"name", "parent", "waits_for", "retry_at", "last_error", "failed_parts"}
    assert outcomes["failed child"]["public_reason"] == "the pool is full"
    with distjob.connect(settings) as client:
        for vm, recorded in outcomes.items():
            ignored = CHANGING | ({"state"} if recorded["state"] == "running" else set())
            assert_same(recorded, worker.outcome(client, vm, recorded["ticket"]), ignored)
        ticket = worker.accept(client, "waiting", "backup", name="resize", key="waiting", wait=0)
        assert ticket == outcomes["waiting"]["ticket"]


@each_worker_api
@each_release(WITH_MARKERS)
def test_worker_continues_the_recorded_named_jobs_and_their_delegation(named, api):
    settings, outcomes = named
    handled = []

    async def handle(name, job):
        handled.append((job.vm, name, job.phase, job.accepted.attempts, dict(job.labels)))
        if job.vm == "queued":
            await do(job.add_limits({"exports": 1}))
        elif job.vm == "parent":  # only the stored call knows the other children
            children = {"running child": EXPORTS["running child"]}
            await do(module_for(job).delegate(job, "save", children, name="export"))

    handlers = {name: partial(handle, name) for name in ("drain", "export", "resize", "backup")}
    with distjob.connect(settings) as client:
        client.discard("busy child")
        run_on_shard_of(client, "given up", lambda state: retry(state, "given up", None))
        with Worker(api, settings, handlers):
            endings = {vm: ending(client, vm, one["ticket"]) for vm, one in outcomes.items()}
        assert (client.list(), client.resources()) == ([], [])
    unsuccessful = {vm: state for vm, (state, *_) in endings.items() if state != "done"}
    assert unsuccessful == {"parent": "failed", "failed child": "failed"}
    assert "the pool is full" in endings["parent"][2]
    assert sorted(handled) == [
        ("backoff", "resize", "copying", 2, {}),
        ("busy child", "export", "", 1, {"target": "b"}),
        ("given up", "resize", "copying", 1, {}),
        ("parent", "drain", "copying", 2, {}),
        ("queued", "export", "copying", 1, {}),
        ("retried", "export", "copying", 3, {}),
        ("running child", "export", "copying", 2, {"target": "b"}),
        ("waiting", "resize", "", 1, {}),
    ]


@with_workers
def test_recorded_resume_tokens_let_only_one_copy_run(
    release, store, request, tmp_path, fresh_namespace
):
    settings = plain_settings_of(store, request, tmp_path, fresh_namespace)
    recorded = load_recording(release.version, settings, tmp_path / "guard.db", "resumes")
    with distjob.connect(settings) as client, ExitStack() as stack:
        assert_same(recorded["placements"], client.placements(), CHANGING)
        source, target = hosts = [AgentHost(stack, name) for name in ("source", "target")]
        for host in hosts:
            host.restore_state(recorded["agents"][host.name])
            with closing(Copies(Markers(host.socket), pytest.fail)) as copies:
                for file in host.state.glob("*.json"):
                    assert_same(json.loads(file.read_text()), copies.get(file.stem))
            host.start_agent(settings)
        assert target.call("resume", "migrating", recorded["carried"]["migrating"])[0] == "+"
        for guest, token in recorded["carried"].items():
            assert "is outdated" in source.call("resume", guest, token)
            state = client.placement(GUESTS[guest]).token.id  # as libvirt has kept it at a pause
            assert target.call("resume", guest, state)[0] == "+"
