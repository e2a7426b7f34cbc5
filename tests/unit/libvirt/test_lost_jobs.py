"""The loss of any one job of a block stops its reads, its inner blocks and its new requests."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace

import pytest

from distjob import BadRequest, LeaseLost, NotOwner
from support.libvirt_guest import evict
from support.wait import until


@pytest.mark.parametrize("lost", ["outer", "long", "lease", "newest"])
def test_loss_of_one_job_fails_the_check_of_all(env, lost):
    with (
        suppress(LeaseLost),
        env.dom.job("modify") as held,
        env.jobs.begin("another", "modify") as other,
    ):
        env.jobs.evict(other.vm, [other.ticket])
        until(lambda: other.lost)
        with pytest.raises(LeaseLost):
            held._replace(**{lost: other}).check(ended_ok=True)


def test_lost_block_refuses_reads_and_inner_blocks(env, me, dom):
    with suppress(LeaseLost), me.block(dom.job("modify")) as held:
        evict(env, held.lease)
        for name in ("info", "XMLDesc"):
            with pytest.raises(LeaseLost):
                me.do(getattr(dom, name)())
        with pytest.raises(LeaseLost), me.block(dom.job("query")):
            pytest.fail("the block was entered")


def test_block_whose_job_was_ended_refuses_changes(env, me, dom):
    with me.block(dom.job("modify")) as held:
        me.do(held.lease.end())
        with pytest.raises(NotOwner):
            me.do(dom.suspend())


def test_block_is_not_entered_if_a_job_is_lost_while_the_state_is_read(env, me, dom):
    def read_state():
        if len(env.jobs.status(env.vm).holders) == 2:
            evict(env, outer.lease)
        return [1, 1]

    env.raw.state = read_state
    with (
        pytest.raises(LeaseLost),
        me.block(dom.job("modify")) as outer,
        me.block(dom.job(agent="modify")),
    ):
        pytest.fail("the block was entered")


def test_call_is_not_made_if_its_job_is_lost_while_the_state_is_read(env, me, dom):
    with pytest.raises(LeaseLost), me.block(dom.job("modify")) as held:  # noqa: PT012
        env.raw.state = lambda: evict(env, held.lease) or [1, 1]
        me.do(dom.suspend())
    assert env.raw.info()[0] == 1


def test_block_needs_a_lease_that_its_own_client_holds(env, me, dom):
    with env.jobs.begin_async(env.vm, "dump") as foreign, pytest.raises(BadRequest, match="client"):
        dom.job(foreign)
    with me.block(me.jobs.begin_async(env.vm, "dump")) as lease:
        pass
    with pytest.raises(NotOwner), me.block(dom.job(lease)):
        pytest.fail("the block was entered")
    with (
        me.block(dom.job("dump")) as held,
        pytest.raises(BadRequest, match="outermost"),
        me.block(dom.job(held.lease)),
    ):
        pass


def test_guard_gets_the_fence_of_the_newest_job(env):
    fences = []
    env.configure(guard=SimpleNamespace(admit=lambda _, fence: fences.append(fence)))
    with env.dom.job("modify") as outer, env.dom.job(agent="modify") as inner:
        env.dom.shutdown()
    assert inner.lease is outer.lease
    assert fences[-1] == inner.newest.fence != outer.fence


def test_second_kill_of_destroy_needs_the_guards_consent(env, me):
    def admit(*_):
        if env.raw.isActive():
            raise LeaseLost("the fence is stale")
        env.raw.create()

    dom = type(me.domains)(me.jobs, guard=SimpleNamespace(admit=admit)).domain(env.raw)
    with pytest.raises(LeaseLost):
        me.do(dom.destroy())
    assert env.raw.isActive()
