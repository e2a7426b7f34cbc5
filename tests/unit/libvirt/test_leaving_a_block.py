"""Whether the VM is free after each way of leaving a block, at each point of the block's work."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

from distjob import Client, ClientClosed, JobTimeout, LeaseLost
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.libvirt import LibvirtEnv
from support.libvirt_guest import TARGET_URI, TIMEOUT, Guest, Stop, job_state
from support.wait import until
from support.wrappers import Controller

MIGRATION = "migration out"
LONG_CALLS = {
    "dump": ("coreDump",),
    "backup": ("backupBegin",),
    MIGRATION: ("migrateToURI", TARGET_URI),
}


@dataclass
class Block:
    """An open block, with one method for each point that its work can reach."""

    env: LibvirtEnv
    me: Controller
    guest: Guest
    dom: Any
    lease: Any

    def call(self, name: str, *args: object) -> None:
        self.me.do(getattr(self.dom, name)(*args))

    def failing_call(self, name: str, *args: object) -> None:
        with pytest.raises(self.guest.libvirt.libvirtError):
            self.call(name, *args)

    def nothing(self):
        pass

    def query(self):
        self.call("jobInfo")

    def inner_query_block(self):
        with self.me.block(self.dom.job("query")):
            self.query()

    def refused_call(self):
        self.failing_call("resume")

    def refused_long_call(self):
        self.guest.in_call = self.guest.fail
        self.failing_call("coreDump")

    def aborted_migration(self):
        self.guest.in_call = self.guest.work
        self.guest.when_polled(lambda: self.env.jobs.abort(self.env.vm))
        self.failing_call("migrateToURI", TARGET_URI)

    def migration_refused_beside_a_backup(self):
        self.guest.in_call = lambda: (
            setattr(self.guest, "working", "backupBegin") or self.guest.fail()
        )
        self.failing_call("migrateToURI", TARGET_URI)
        self.guest.finish()

    def migration_speed(self):
        self.env.raw.migrateSetMaxSpeed = lambda _: 0
        self.call("migrateSetMaxSpeed", 100)

    def backup(self):
        self.call("backupBegin")
        self.guest.finish()

    def stopped_pull_backup(self):
        self.call("backupBegin")
        self.call("abortJob")

    def change(self):
        self.call("suspend")

    def change_and_refused_call(self):
        self.change()
        self.failing_call("suspend")

    def change_without_a_reply(self):
        def lose_the_connection():
            self.guest.connected = False
            self.guest.fail("INTERNAL_ERROR")

        self.env.raw.suspend = lose_the_connection
        self.failing_call("suspend")
        self.guest.connected = True

    def agent_call(self):
        self.env.raw.fsFreeze = lambda: 0
        self.call("fsFreeze")

    def inner_block(self):
        with self.me.block(self.dom.job("modify")):
            pass

    def change_in_a_failed_inner_block(self):
        with suppress(KeyError), self.me.block(self.dom.job("modify")):
            self.change()
            raise KeyError

    def long_call(self):
        self.call("coreDump")

    def phase(self):
        self.me.do(self.lease.set_phase("copy"))


class Point(NamedTuple):
    reach: Callable[[Block], None]
    has_begun: bool
    kind: str = "dump"


POINTS = [
    Point(Block.nothing, has_begun=False),
    Point(Block.query, has_begun=False),
    Point(Block.inner_query_block, has_begun=False),
    Point(Block.refused_call, has_begun=False),
    Point(Block.refused_long_call, has_begun=False),
    Point(Block.aborted_migration, has_begun=False, kind=MIGRATION),
    Point(Block.migration_refused_beside_a_backup, has_begun=False, kind=MIGRATION),
    Point(Block.migration_speed, has_begun=False, kind=MIGRATION),
    Point(Block.backup, has_begun=False, kind="backup"),
    Point(Block.stopped_pull_backup, has_begun=False, kind="backup"),
    Point(Block.change, has_begun=True),
    Point(Block.change_and_refused_call, has_begun=True),
    Point(Block.change_without_a_reply, has_begun=True),
    Point(Block.agent_call, has_begun=True),
    Point(Block.inner_block, has_begun=True),
    Point(Block.change_in_a_failed_inner_block, has_begun=True),
    Point(Block.long_call, has_begun=True),
    Point(Block.phase, has_begun=True),
]
ERRORS = {
    "end": None,
    "exception": KeyError,
    "interruption": Stop,
    "close": (ClientClosed, LeaseLost),
    "crash": LeaseLost,
}
"""For each way of leaving a block, the error that its caller gets."""
ENTRIES = {
    "job": {},
    "adopt": {},
    "job with end": {"on_error": "end"},
    "job with release": {"on_owner_loss": "release"},
}


def frees_vm(entry: str, point: Point, way: str) -> bool:
    """Return whether the VM must be free once libvirt is idle."""
    match entry, way:
        case (_, "end") | ("job with release", _):
            return True
        case "job with end", _:  # a reconciliation ends the orphan, unless it has a phase
            return way == "exception" or point.reach is not Block.phase
        case "job", "exception":
            return not point.has_begun
    return False


CASES = [
    pytest.param(entry, point, way, id=f"{entry}-{point.reach.__name__}-{way}")
    for entry in ENTRIES
    for point in POINTS
    for way in ERRORS
    if not ENTRIES[entry] or point.reach in (Block.nothing, Block.change, Block.phase)
]


def orphan_a_single_call(env, guest, kind):
    """Leave an orphan that a reconciliation would end."""
    jobs, (call, *args) = Client(MemoryStore(env.server)), LONG_CALLS[kind]
    guest.in_call = lambda: crash(jobs)
    with pytest.raises(LeaseLost):
        getattr(type(env.domains)(jobs).domain(env.raw), call)(*args)
    guest.in_call = lambda: None
    guest.finish()


@pytest.fixture
def is_free(env, guest, monkeypatch):
    """Provide a function that lets another controller make a call, and then reconcile."""
    monkeypatch.setattr("distjob.libvirt.runner.RECONCILE_WAIT", TIMEOUT)

    def is_free():
        env.configure(wait=0)
        guest.in_call = lambda: None
        try:
            env.dom.coreDump()  # no mask allows a long call
        except JobTimeout:
            assert not any(orphan.ended for orphan in env.domains.reconcile(env.conn))
            return False
        return True

    return is_free


@pytest.mark.parametrize(("entry", "point", "way"), CASES)
def test_vm_is_free_unless_its_block_may_be_half_done(
    env, me, dom, guest, is_free, *, entry, point, way
):
    if entry == "adopt":
        orphan_a_single_call(env, guest, point.kind)
    block = (dom.adopt if entry == "adopt" else dom.job)(point.kind, **ENTRIES[entry])
    error = ERRORS[way]
    with pytest.raises(error) if error else nullcontext(), me.block(block) as held:
        point.reach(Block(env, me, guest, dom, held.lease))
        if way == "close":
            me.do(me.jobs.close())
        elif way == "crash":
            me.crash()
        elif error:
            raise error
    if way == "close":  # the client frees the job of an open block in the background
        until(lambda: me.jobs._state.store_closed, TIMEOUT)
    assert is_free() == frees_vm(entry, point, way)


@pytest.mark.parametrize("cause", ["failed", "aborted"])
def test_backup_that_raises_at_the_exit_frees_the_vm(env, me, dom, guest, cause):
    guest.succeeds = False
    guest.when_polled(guest.finish if cause == "failed" else lambda: env.jobs.abort(env.vm))
    with pytest.raises(guest.libvirt.libvirtError, match=cause), me.block(dom.job("backup")):
        me.do(dom.backupBegin())
    assert job_state(env) == "ended"


@pytest.mark.parametrize("call", ["fsFreeze", "create"])
def test_call_that_succeeds_after_its_timeout_keeps_the_vm(env, is_free, call):
    async def time_out():
        loop, cancelled = asyncio.get_running_loop(), threading.Event()
        async with env.async_domain() as dom, dom.job("start"), asyncio.timeout(None) as timeout:

            def expire():
                timeout.reschedule(0)  # this schedules the cancellation
                loop.call_soon(loop.call_soon, cancelled.set)

            setattr(env.raw, call, lambda: loop.call_soon_threadsafe(expire) and cancelled.wait())
            await getattr(dom, call)()

    with pytest.raises(TimeoutError):
        asyncio.run(time_out())
    assert not is_free()


def test_adoption_with_on_error_end_leaves_its_orphan_to_a_reconciliation(
    env, me, dom, guest, is_free
):
    orphan_a_single_call(env, guest, "dump")
    with pytest.raises(Stop), me.block(dom.adopt("dump", on_error="end")):
        raise Stop
    assert (job_state(env), is_free()) == ("detached", True)


def test_adoption_that_ends_before_the_earlier_call_leaves_it_to_a_reconciliation(
    env, me, guest, copy, is_free
):
    orphan_a_single_call(env, guest, MIGRATION)
    guest.working = "migrateToURI"
    copy.state, copy.working = guest.state, guest.working
    copy.raw.abortJob = lambda: copy.fail("OPERATION_INVALID")  # as for any incoming migration
    with me.block(me.domains.domain(copy.raw).adopt(MIGRATION)):
        env.jobs.abort(env.vm)  # only the source can forward it
    assert [orphan.ended for orphan in env.domains.reconcile(env.conn)] == [False]
    assert (guest.calls[-1], is_free()) == ("abortJob", True)


def test_on_error_end_is_accepted_where_no_async_job_begins(env, me, dom):
    with me.block(dom.job("modify", on_error="end")):
        pass
    with (
        me.block(me.jobs.begin_async(env.vm, "maintenance")) as lease,
        me.block(dom.job(lease, on_error="end")),
        me.block(dom.job("backup", on_error="end")),
    ):
        pass
    assert job_state(env) == "ended"


def test_orphan_of_a_block_is_reported_as_half_done_and_delays_no_call(env, me, dom, guest):
    with pytest.raises(LeaseLost), me.block(dom.job("dump")):
        me.crash()
    [orphan] = env.domains.reconcile(env.conn)
    assert "half done" in orphan.reason
    lookups, env.conn.lookupByUUIDString = [], lambda vm: lookups.append(vm) or env.raw
    env.configure(wait=0)
    with pytest.raises(JobTimeout):
        env.dom.suspend()
    assert lookups == []


@pytest.mark.parametrize(("how", "state"), [("block", "held"), ("call", "orphaned")])
def test_closed_client_keeps_the_block_of_another_thread_and_orphans_its_single_call(
    env, guest, how, state
):
    def dump():
        with dom.job("dump") if how == "block" else nullcontext():
            dom.coreDump()

    jobs, guest.in_call = Client(MemoryStore(env.server)), guest.work
    dom = type(env.domains)(jobs).domain(env.raw)
    with ThreadPoolExecutor() as pool:
        call = pool.submit(dump)
        until(lambda: guest.working, TIMEOUT)
        jobs.close()
        seen = job_state(env)
        guest.finish()
    assert (seen, isinstance(call.exception(), ClientClosed)) == (state, True)
    until(lambda: job_state(env) == "orphaned", TIMEOUT)
