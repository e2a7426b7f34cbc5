"""Whether the VM is free after each way of leaving a block, at each point of the block's work.

tests/support/situations.py has the expected results.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

from distjob import BackendUnavailable, Client, ClientClosed, JobTimeout, LeaseLost
from distjob.backend.runtime import run_sync
from distjob.rules.interruption import DEAD_OWNER
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.libvirt import LibvirtEnv
from support.libvirt_guest import TARGET_URI, TIMEOUT, Guest, Stop, job_state
from support.situations import S, Situation, assert_result, keeps_vm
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

    def agent_call_without_an_agent(self):
        self.env.raw.fsFreeze = lambda: self.guest.fail("AGENT_UNRESPONSIVE")
        self.failing_call("fsFreeze")

    def agent_call_without_a_reply(self):
        def time_out():
            error = self.guest.libvirt.libvirtError("guest agent command timed out")
            error.err = (112, 0, "VIR_ERR_AGENT_COMMAND_TIMEOUT")
            raise error

        self.env.raw.fsFreeze = time_out
        self.failing_call("fsFreeze")

    def timeout_in_an_inner_block(self):
        with suppress(TimeoutError), self.me.block(self.dom.job("modify")):
            raise TimeoutError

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
    after_error: Situation
    """The situation after an ordinary exception at this point."""
    kind: str = "dump"


POINTS = [
    Point(Block.nothing, S.FAILS_BEFORE_ITS_WORK),
    Point(Block.query, S.FAILS_BEFORE_ITS_WORK),
    Point(Block.inner_query_block, S.FAILS_BEFORE_ITS_WORK),
    Point(Block.refused_call, S.FIRST_CHANGE_IS_REFUSED),
    Point(Block.refused_long_call, S.FIRST_CHANGE_IS_REFUSED),
    Point(Block.aborted_migration, S.FIRST_CHANGE_IS_REFUSED, kind=MIGRATION),
    Point(Block.migration_refused_beside_a_backup, S.FIRST_CHANGE_IS_REFUSED, kind=MIGRATION),
    Point(Block.migration_speed, S.FAILS_BEFORE_ITS_WORK, kind=MIGRATION),
    Point(Block.backup, S.FAILS_BEFORE_ITS_WORK, kind="backup"),
    Point(Block.stopped_pull_backup, S.FAILS_BEFORE_ITS_WORK, kind="backup"),
    Point(Block.agent_call_without_an_agent, S.FIRST_CHANGE_IS_REFUSED),
    Point(Block.agent_call_without_a_reply, S.FIRST_CHANGE_TIMES_OUT),
    Point(Block.timeout_in_an_inner_block, S.FIRST_CHANGE_TIMES_OUT),
    Point(Block.change, S.FAILS_AFTER_A_CHANGE),
    Point(Block.change_and_refused_call, S.FAILS_AFTER_A_CHANGE),
    Point(Block.change_without_a_reply, S.FIRST_CHANGE_TIMES_OUT),
    Point(Block.agent_call, S.FAILS_AFTER_A_CHANGE),
    Point(Block.inner_block, S.FAILS_AFTER_A_CHANGE),
    Point(Block.change_in_a_failed_inner_block, S.FAILS_AFTER_A_CHANGE),
    Point(Block.long_call, S.FAILS_AFTER_A_CHANGE),
    Point(Block.phase, S.FAILS_AFTER_A_CHANGE),
]
WAYS = {
    "end": (S.SUCCEEDS, None),
    "exception": (None, KeyError),
    "interruption": (S.IS_STOPPED, Stop),
    "outage": (S.STORE_FAILS, BackendUnavailable),
    "time limit": (S.REACHES_ITS_TIME_LIMIT, LeaseLost),
    "close": (S.CLIENT_IS_CLOSED, (ClientClosed, LeaseLost)),
    "crash": (S.OWNER_DIES, LeaseLost),
}
"""For each way of leaving a block, its situation and the error that its caller gets."""
ENTRIES = {
    "job": ("default", {}),
    "adopt": ("default", {}),
    "job with end": ("end", {"on_error": "end"}),
    "job with release": ("release", {"on_owner_loss": "release"}),
}
MAIN_POINTS = Block.nothing, Block.change, Block.phase
CASES = [
    pytest.param(entry, point, way, id=f"{entry}-{point.reach.__name__}-{way}")
    for entry, (option, _) in ENTRIES.items()
    for point in POINTS
    for way in WAYS
    if point.reach in MAIN_POINTS or (option == "default" and way not in ("outage", "time limit"))
]


def test_each_situation_has_a_case():
    of_points = {point.after_error for point in POINTS}
    assert of_points | {situation for situation, _ in WAYS.values()} >= set(Situation)


def reach_time_limit(me, lease):
    async def expire():  # on asyncio, this runs in the client's loop
        me.jobs._state.holdings.set_hold_limit(lease._held, me.jobs._state.clock.monotonic())

    (me.do if me._loop else run_sync)(expire())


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
    (option, options), (situation, error) = ENTRIES[entry], WAYS[way]
    block = (dom.adopt if entry == "adopt" else dom.job)(point.kind, **options)
    with pytest.raises(error) if error else nullcontext(), me.block(block) as held:
        point.reach(Block(env, me, guest, dom, held.lease))
        if way == "close":
            me.do(me.jobs.close())
        elif way == "crash":
            me.crash()
        elif way == "time limit":
            reach_time_limit(me, held.lease)
        elif error:
            raise error("a test")
    if way == "close":  # the client frees the job of an open block in the background
        until(lambda: me.jobs._state.store_closed, TIMEOUT)
    if way == "time limit":  # the close spares the test the holder's time to stop
        me.do(me.jobs.close())
    failure = S.FAILS_AFTER_A_CHANGE if entry == "adopt" else point.after_error
    is_kept = keeps_vm(situation or failure, option)
    # With on_error="end", the program says that it has no work of its own, except in a phase.
    is_libvirts = option == "end" and point.reach is not Block.phase
    assert_result(env.jobs, env.vm, is_kept=is_kept, is_libvirts=is_libvirts)
    assert is_free() == (not is_kept or is_libvirts)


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


def test_orphan_of_a_single_call_delays_no_boot_and_keeps_its_cause_when_reconciled(env, guest):
    orphan_a_single_call(env, guest, "dump")
    guest.working, before = "coreDump", env.jobs.status(env.vm).long
    assert [orphan.ended for orphan in env.domains.reconcile(env.conn)] == [False]
    after = env.jobs.status(env.vm).long
    assert after.ticket != before.ticket  # the reconciliation has adopted the job for a moment
    assert str(after.interruption) == str(before.interruption) == DEAD_OWNER
    assert_result(env.jobs, env.vm, is_kept=True, is_libvirts=True)


def test_call_whose_connection_breaks_stores_its_error(env, me, dom, guest):
    def lose_the_connection():
        guest.connected = False
        guest.fail("INTERNAL_ERROR")

    guest.in_call = lose_the_connection
    with pytest.raises(guest.libvirt.libvirtError):
        me.do(dom.coreDump())
    assert env.jobs.status(env.vm).long.interruption.reason.startswith("libvirtError: ")
