"""Maintenance blocks, calls on a connection, and orphans, on libvirt's test driver."""

from __future__ import annotations

import threading
from contextlib import closing

import pytest

import distjob
from distjob import BadRequest, JobTimeout
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.libvirt import DOMAIN, LibvirtEnv
from support.wait import until
from support.wrappers import APIS, Controller


@pytest.fixture(params=APIS)
def me(request, env):
    with closing(Controller(request.param, env.server)) as controller:
        yield controller


def test_maintenance_block_covers_long_and_short_calls(env, me, tmp_path):
    dom, image = me.domains.domain(env.raw), str(tmp_path / "image")
    with me.block(dom.job("maintenance")) as held:
        me.do(held.lease.set_phase("resize"))
        me.do(dom.snapshotCreateXML("<domainsnapshot/>"))
        me.do(dom.destroy())
        me.do(dom.setMaxMemory(4_000_000))
        me.do(me.domains.defineXML(env.conn, env.raw.XMLDesc()))
        me.do(dom.create())
        me.do(dom.save(image))
        me.do(me.domains.restore(env.conn, image))
        [job] = env.jobs.status(env.vm).holders
        assert (job.token, job.phase, job.labels["name"]) == (held.lease.token, "resize", "test")
        with pytest.raises(JobTimeout):
            env.jobs.begin(env.vm, "modify", wait=0)
    assert (env.raw.isActive(), env.raw.snapshotNum(), env.jobs.list()) == (1, 1, [])


def test_restore_runs_under_the_job_of_a_start_block(env, me, tmp_path):
    dom, image = me.domains.domain(env.raw), str(tmp_path / "image")
    me.do(dom.save(image))
    with me.block(dom.job("start")):
        assert me.do(me.domains.restore(env.conn, image)).raw.isActive()
    with me.block(dom.job("query")), pytest.raises(BadRequest, match="needs an async start job"):
        me.do(me.domains.restore(env.conn, image))


@pytest.mark.parametrize(
    ("method", "arguments", "job"),
    [
        ("defineXML", ("XML",), "modify"),
        ("createXMLWithFiles", ("XML", [0], 0), "async start"),
        ("restoreParams", ({"file": "image"}, 0), "async start"),
        ("saveImageDefineXML", ("image", "XML", 0), "modify"),
    ],
)
def test_call_on_a_connection_holds_the_job_of_its_domain(env, me, method, arguments, job):
    """The test driver lacks three of these calls, so they are replaced."""
    xml, seen = env.raw.XMLDesc(), []
    arguments = tuple(xml if argument == "XML" else argument for argument in arguments)

    def record(*given):
        [holder] = env.jobs.status(env.vm).holders
        seen.append((given, holder.job, holder.labels["name"]))
        return 0

    env.conn.saveImageGetXMLDesc = lambda _file: xml
    setattr(env.conn, method, record)
    me.do(getattr(me.domains, method)(env.conn, *arguments))
    assert seen == [(arguments, job, "test")]
    assert env.jobs.list() == []


def test_calls_of_newer_libvirt_take_their_jobs(env):
    """The installed libvirt may lack these calls, so they are added to the domain."""
    changes = ("graphicsReload", "setAutostartOnce", "setThrottleGroup", "delThrottleGroup")
    for name in ("autostartOnce", *changes):
        setattr(env.raw, name, lambda: 0)
        assert getattr(env.dom, name)() == 0
    assert env.pop_begun_jobs() == ["modify"] * len(changes)


@pytest.mark.parametrize(("uuid", "validate"), [("<uuid/>", 0), ("", 1)])
def test_definition_without_a_uuid_gets_one(env, me, uuid, validate):
    dom = me.do(me.domains.defineXML(env.conn, DOMAIN % ("new", uuid), validate))
    assert env.conn.lookupByName("new").UUIDString() == dom.vm


def test_invalid_arguments_are_refused(env, me):
    with pytest.raises(BadRequest, match="path of the saved image"):
        me.do(me.domains.restoreParams(env.conn, {}))
    with pytest.raises(BadRequest, match="virConnect arguments, got none"):
        me.do(me.domains.reconcile())
    with pytest.raises(BadRequest, match="virConnect arguments, got str"):
        me.do(me.domains.reconcile("test:///default"))


@pytest.mark.second_tier
def test_abort_that_libvirts_client_holds_back_is_sent_with_an_extra_call(env, me):
    """The race in libvirt's remote client cannot be forced, so its effect is imitated."""
    queued, sent, aborted = threading.Event(), threading.Event(), threading.Event()
    env.conn.getLibVersion = lambda: queued.is_set() and sent.set()
    env.raw.abortJob = lambda: queued.set() or (sent.wait(60) and aborted.set())
    env.raw.managedSave = lambda: env.jobs.abort(env.vm) and aborted.wait(60)
    assert me.do(me.domains.domain(env.raw).managedSave()) is True


def crash_in_block(env, kind, **options):
    """Crash a client while it holds a block's job."""
    jobs = distjob.Client(MemoryStore(env.server))
    block = type(env.domains)(jobs).domain(env.raw).job(kind, **options)
    block.__enter__()
    crash(jobs)
    with pytest.raises(distjob.LeaseLost):
        block.__exit__(None, None, None)


@pytest.mark.parametrize("kind", ["save", "snapshot"])
def test_orphan_of_a_block_is_ended_only_by_its_own_host(env, me, libvirt, tmp_path, kind):
    crash_in_block(env, kind, on_error="end")
    (tmp_path / "other").mkdir()
    other = LibvirtEnv(libvirt, tmp_path / "other")
    with other.jobs:
        other.conn.defineXML(DOMAIN % ("copy", f"<uuid>{env.vm}</uuid>"))
        [kept] = me.do(me.domains.reconcile(other.conn))
    assert (kept.vm, kept.ended) == (env.vm, False)
    assert env.jobs.status(env.vm).long.left == "orphaned"
    [orphan] = me.do(me.domains.reconcile(env.conn))
    assert orphan.ended
    assert env.jobs.list() == []


def test_block_with_the_release_policy_leaves_no_orphan(env):
    crash_in_block(env, "save", on_owner_loss="release")
    env.jobs.begin(env.vm, "modify").end()


def test_holds_handovers_and_other_work_are_not_reconciled(env, me):
    def is_left_alone():
        assert me.do(me.domains.reconcile(env.conn)) == []
        return env.jobs.discard(env.vm)

    with env.dom.job("save") as held:
        env.dom.managedSave()
        held.lease.detach()
    assert is_left_alone()
    with distjob.Client(MemoryStore(env.server)) as jobs:
        lease = jobs.begin_async(env.vm, "backup", on_owner_loss="orphan")
    assert is_left_alone()
    assert lease.lost
    env.jobs.begin_async(env.vm, "maintenance", on_owner_loss="orphan").detach()
    jobs = distjob.Client(MemoryStore(env.server))
    dom = type(env.domains)(jobs).domain(env.raw)
    with pytest.raises(distjob.LeaseLost), dom.adopt("maintenance"):  # noqa: PT012
        dom.create()  # the hold's owner starts the guest, and then crashes
        crash(jobs)
    assert is_left_alone()


def test_adoption_through_a_vanished_domain_keeps_the_orphan(env, me, libvirt):
    crash_in_block(env, "migration out")
    before = env.jobs.status(env.vm).version
    env.raw.undefine()
    env.raw.destroy()
    adoption = me.domains.domain(env.raw).adopt("migration out")
    with pytest.raises(libvirt.libvirtError, match="Domain not found"), me.block(adoption):
        pytest.fail("the body ran")
    assert env.jobs.status(env.vm).version == before


@pytest.mark.second_tier
def test_call_that_outlasts_its_session_ends_its_own_orphan(env, me):
    def lose_session():
        env.server.close_session(env.jobs.status(env.vm).long.session)
        until(lambda: me.jobs._state.holdings.by_key == {}, 60)

    env.raw.managedSave = lose_session
    with pytest.raises(distjob.LeaseLost):
        me.do(me.domains.domain(env.raw).managedSave())
    assert env.jobs.list() == []
