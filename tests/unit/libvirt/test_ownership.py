"""No call reaches libvirt under a lost lease or under a job that is too weak, in either API."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest

from distjob import BackendUnavailable, BadRequest, LeaseLost, StaleToken
from distjob.fencing import Fence, Guard
from support.libvirt_guest import crash_in_call, job_state, owning
from support.wait import until
from support.wrappers import APIS, Controller


@pytest.fixture(params=["blocking", "asyncio"])
def in_block(request, env):
    """Return a function that makes one call in a block, after ``before(held)``."""

    def blocking(block, call, *args, before=lambda _: None, **options):
        env.configure(**options)
        with env.dom.job(**block) as held:
            before(held)
            getattr(env.dom, call)(*args)

    async def in_task(block, call, *args, before=lambda _: None, **options):
        async with env.async_domain(**options) as dom, dom.job(**block) as held:
            await asyncio.to_thread(before, held)
            await getattr(dom, call)(*args)

    if request.param == "blocking":
        return blocking
    return lambda *args, **options: asyncio.run(in_task(*args, **options))


def evict(env, held):
    """Evict the VM's jobs, and wait until the block's lease is known to be lost."""
    env.jobs.evict(env.vm, [job.ticket for job in env.jobs.status(env.vm).holders])
    until(lambda: held.lease.lost)


def record(env, *names):
    """Replace these methods of libvirt's domain, and return the list of their calls."""
    calls = []
    for name in names:
        setattr(env.raw, name, lambda *_, name=name: calls.append(name) or {})
    return calls


@pytest.mark.parametrize("job", ["modify", "save"])
@pytest.mark.parametrize("call", ["destroy", "destroyFlags", "managedSaveRemove", "fsFreeze"])
def test_call_in_a_lost_block_does_not_reach_libvirt(env, in_block, job, call):
    calls = record(env, call)
    with pytest.raises(LeaseLost):
        in_block({"job": job}, call, before=lambda held: evict(env, held))
    assert calls == []


@pytest.mark.parametrize("block", [{"job": "query"}, {"job": "suspend"}, {"agent": "modify"}])
def test_destroy_is_refused_under_a_weaker_job(env, in_block, block):
    with pytest.raises(BadRequest, match="needs a job of type destroy"):
        in_block(block, "destroy")
    assert env.raw.isActive()


@pytest.mark.parametrize("job", ["modify", "destroy", "save"])
def test_destroy_works_under_a_job_that_is_strong_enough(env, in_block, job):
    in_block({"job": job}, "destroy")
    assert not env.raw.isActive()


def test_destroy_in_a_block_asks_the_guard_first(env, in_block, tmp_path):
    newer = Fence.parse("sync:sync=9999,agent=9999,async=9999")
    with Guard(tmp_path / "marks.db", volatile=True) as guard, pytest.raises(StaleToken):
        in_block(
            {"job": "modify"}, "destroy", before=lambda _: guard.admit(env.vm, newer), guard=guard
        )
    assert env.raw.isActive()


def test_lease_that_is_lost_while_the_guard_is_asked_prevents_the_call(env, in_block):
    calls, blocks = record(env, "suspend"), []
    guard = SimpleNamespace(admit=lambda *_: blocks and evict(env, *blocks))
    with pytest.raises(LeaseLost):
        in_block({"job": "modify"}, "suspend", before=blocks.append, guard=guard)
    assert calls == []


def test_call_without_a_job_works_after_the_block_has_detached(env):
    with env.dom.job("save") as held:
        held.lease.detach()
        assert env.dom.isActive()


@pytest.mark.parametrize("cause", ["lost lease", "stale fence"])
def test_former_owner_does_not_abort_a_long_call(env, in_block, cause):
    calls, blocks = record(env, "abortJob", "jobStats"), []
    started, finish = threading.Event(), threading.Event()
    env.raw.managedSave = lambda: started.set() or finish.wait(30)

    def admit(*_):
        if started.is_set():
            raise OSError("the guard refuses this fence")

    options = {"before": blocks.append, "guard": SimpleNamespace(admit=admit)}
    with ThreadPoolExecutor() as pool:
        call = pool.submit(in_block, {"job": "save"}, "managedSave", **options)
        assert started.wait(30)
        if cause == "lost lease":
            evict(env, *blocks)
        else:
            env.jobs.abort(env.vm)
        ended_early = wait([call], timeout=0.3).done
        finish.set()
        with pytest.raises(LeaseLost) if cause == "lost lease" else nullcontext():
            call.result(30)
    assert not ended_early
    assert "abortJob" not in calls


def test_backup_is_not_awaited_or_aborted_after_the_lease_is_lost(env, in_block):
    calls, blocks = record(env, "abortJob", "backupBegin"), []

    def job_info():
        evict(env, *blocks)
        calls.append("jobInfo")
        return [1]  # the backup is still running

    env.raw.jobInfo = job_info
    with pytest.raises(LeaseLost):
        in_block({"job": "backup"}, "backupBegin", before=blocks.append)
    assert calls == ["backupBegin", "jobInfo"]


@pytest.fixture(params=APIS)
def controller(request, env):
    with closing(Controller(request.param, env.server)) as controller:
        yield controller


def guarded(env, controller, guard):
    return type(controller.domains)(controller.jobs, guard=guard).domain(env.raw)


@pytest.mark.parametrize("entry", ["modify", "maintenance", "adopt", "single call"])
def test_fence_is_presented_before_the_first_read_under_a_job(env, controller, tmp_path, entry):
    """Otherwise a former holder could still write between that read and the first change."""
    state, marks = env.raw.state, []

    def read_state():
        if holders := [job for job in env.jobs.status(env.vm).holders if job.left is None]:
            marks.append(guard.highest(env.vm, holders[0].slot) == holders[0].token)
        return state()

    if entry == "adopt":
        env.jobs.begin_async(env.vm, "save").detach()
    env.raw.state = read_state
    with Guard(tmp_path / "marks.db", volatile=True) as guard:
        dom = guarded(env, controller, guard)
        if entry == "single call":
            controller.do(dom.suspend())
        else:
            with controller.block(dom.adopt("save") if entry == "adopt" else dom.job(entry)):
                pass
    assert marks
    assert all(marks)


@pytest.mark.parametrize("how", ["adopt", "lease"])
def test_work_that_a_former_owner_starts_just_before_the_fence_is_aborted(env, me, guest, how):
    def admit(*_):
        if not admitted:
            admitted.append(list(reads))
            guest.working = "coreDump"

    def spawn(work):
        reads.append("monitor")  # its reads are concurrent, so its start counts as the first
        return type(runtime).spawn(runtime, work)

    crash_in_call(env, guest, "dump", "coreDump")
    env.jobs.abort(env.vm)
    admitted, reads, job_info = [], [], env.raw.jobInfo
    env.raw.jobInfo = lambda: reads.append("jobInfo") or job_info()
    dom = guarded(env, me, SimpleNamespace(admit=admit))
    runtime = dom._settings.runtime
    runtime.spawn = spawn
    with owning(env, me, dom, how, "dump"):
        pass
    assert (admitted, guest.calls, job_state(env)) == ([[]], ["abortJob"], "ended")


@pytest.mark.parametrize("how", ["adopt", "lease"])
def test_adopter_that_the_guard_refuses_leaves_the_job_and_its_work(env, me, guest, how):
    crash_in_call(env, guest, "dump", "coreDump")
    guest.working = "coreDump"
    guest.when_polled(guest.finish, "jobInfo")
    dom = guarded(env, me, SimpleNamespace(admit=lambda *_: 1 / 0))
    with pytest.raises(ZeroDivisionError), owning(env, me, dom, how, "dump"):
        pytest.fail("the block was entered")
    assert (guest.working, job_state(env)) == ("coreDump", "detached")


@pytest.mark.parametrize("job", ["modify", "maintenance"])
def test_block_whose_guard_is_unreachable_is_not_entered_and_leaves_no_job(env, controller, job):
    def admit(*_):
        raise BackendUnavailable("the guard does not respond")

    dom = guarded(env, controller, SimpleNamespace(admit=admit))
    with pytest.raises(BackendUnavailable, match="guard"), controller.block(dom.job(job)):
        pytest.fail("the block was entered")
    assert env.jobs.status(env.vm).idle


@pytest.mark.parametrize(
    ("call", "version", "job"),
    [
        ("blockJobSetSpeed", 11_002_000, "modify"),
        ("blockJobSetSpeed", 11_003_000, "modify migration safe"),
        ("revertToSnapshot", 9_000_000, "async start"),
        ("revertToSnapshot", 12_008_000, "async snapshot"),
        ("authorizedSSHKeysSet", 11_003_000, "agent query"),
        ("authorizedSSHKeysSet", 12_008_000, "agent modify"),
        ("announceInterface", 12_008_000, "modify"),
    ],
)
def test_job_follows_the_version_of_the_daemon(env, controller, call, version, job):
    env.conn.getLibVersion, held = lambda: version, []
    setattr(env.raw, call, lambda: held.extend(env.jobs.status(env.vm).holders))
    controller.do(getattr(controller.domains.domain(env.raw), call)())
    assert [holder.job for holder in held] == [job]


@pytest.mark.parametrize(
    ("call", "block"),
    [
        ("revertToSnapshot", {"job": "start"}),
        ("revertToSnapshot", {"job": "snapshot"}),
        ("authorizedSSHKeysSet", {"agent": "query"}),
        ("blockJobSetSpeed", {"job": "modify migration safe"}),
    ],
)
def test_newer_daemon_accepts_a_block_with_the_old_or_the_new_job(env, in_block, call, block):
    env.conn.getLibVersion, calls = lambda: 12_008_000, record(env, call)
    in_block(block, call)
    assert calls == [call]
