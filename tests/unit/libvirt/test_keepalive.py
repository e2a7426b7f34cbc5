"""With ``keepalive=``, a call is made only if its lease outlasts a stalled connection."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from importlib import import_module
from types import SimpleNamespace

import pytest

from distjob import BadRequest, LeaseLost
from distjob._clients.base import BaseLease
from support.libvirt_guest import owning
from support.libvirt_install import installed
from support.wait import until

VALUES, WINDOW = (1, 1), 3


@pytest.fixture(autouse=True)
def loops(env, libvirt, monkeypatch):
    """Record the steps that start libvirt's event loop, which could not be stopped again."""
    module, steps = import_module("distjob.libvirt._process.keepalive"), []

    def add_timeout(*_):
        raise libvirt.libvirtError("no event loop is registered")

    monkeypatch.setattr(module, "_loop", {})
    monkeypatch.setattr(module, "_installed", [])
    monkeypatch.setattr(module.green, "start_native_thread", lambda _: steps.append("run"))
    monkeypatch.setattr(libvirt, "virEventRegisterDefaultImpl", lambda: steps.append("register"))
    monkeypatch.setattr(libvirt, "virEventAddTimeout", add_timeout)
    monkeypatch.setattr(libvirt.virConnect, "setKeepAlive", lambda conn, *_: conn.answer())
    for name in ("open", "openAuth", "openReadOnly"):  # `install` wraps them
        monkeypatch.setattr(libvirt, name, getattr(libvirt, name))
    env.conn.answer = lambda: 0
    yield steps
    module._has_event_loop.cache_clear()


@pytest.fixture
def dom(env, me):
    return type(me.domains)(me.jobs, keepalive=VALUES).domain(env.raw)


def test_event_loop_is_started_once(env, loops):
    for _ in range(2):
        env.configure(keepalive=VALUES)
    assert loops == ["register", "run"]


@pytest.mark.parametrize("function", ["open", "openAuth", "openReadOnly"])
def test_install_starts_the_event_loop_before_the_next_connection(env, libvirt, loops, function):
    setattr(libvirt, function, lambda _uri: loops.append("open"))
    with installed(env.jobs):
        import_module("distjob.libvirt").install(env.jobs, keepalive=VALUES)
        getattr(libvirt, function)("test:///default")
    assert loops == ["register", "run", "open"]


def test_ttl_that_is_too_short_is_refused(env):
    with pytest.raises(BadRequest, match=r"session\.ttl"):
        env.configure(keepalive=(50, 50))
    with installed(env.jobs):
        for values in (VALUES, (50, 50)):
            import_module("distjob.libvirt").install(env.jobs, keepalive=values)
        for dom in (env.raw, env.dom):
            with pytest.raises(BadRequest, match=r"session\.ttl"):
                dom.suspend()


@pytest.mark.parametrize("entry", ["suspend", "destroy", "block", "adopt", "lease"])
def test_connection_without_keepalive_is_refused_before_any_change(env, me, dom, entry):
    env.conn.answer = lambda: 1
    how = "call" if entry in ("suspend", "destroy") else entry
    with pytest.raises(BadRequest, match="no keep-alive"), owning(env, me, dom, how, "dump"):
        me.do(getattr(dom, entry)()) if how == "call" else pytest.fail("the block was entered")
    assert env.raw.state()[0] == 1


@pytest.mark.parametrize("loop", ["distjob's", "the program's"])
def test_migration_needs_keepalive_on_the_targets_connection(env, guest, copy, loops, loop):
    if loop == "the program's":
        guest.libvirt.virEventAddTimeout = lambda *_: 1
    env.configure(keepalive=VALUES)
    for answer in (lambda: 1, guest.fail):
        copy.conn.answer = answer
        with pytest.raises(BadRequest, match="no keep-alive"):
            env.dom.migrate3(copy.conn)
    copy.conn.answer = lambda: 0
    env.dom.migrate3(copy.conn)
    assert (guest.calls, bool(loops)) == (["migrate3"], loop == "distjob's")


@pytest.mark.parametrize("late", ["long", "lease", "newest"])
@pytest.mark.parametrize("outcome", ["renewed", "lost"])
def test_call_waits_while_a_lease_is_about_to_expire(env, me, dom, monkeypatch, *, late, outcome):
    def sleep(_seconds):
        events.append("wait")
        if outcome == "lost" and len(events) == 1:
            env.jobs.evict(env.vm, [lease.ticket])
            until(lambda: not remaining.fget(lease))
        assert len(events) <= 2

    def shortened(self):
        is_late = self is lease and len(events) < 2
        return min(remaining.fget(self), WINDOW - 0.1 if is_late else WINDOW)

    events, remaining = [], BaseLease.remaining
    env.raw.suspend = lambda: events.append("suspend")
    monkeypatch.setattr("distjob.libvirt._process.keepalive.time", SimpleNamespace(sleep=sleep))
    with (
        pytest.raises(LeaseLost) if outcome == "lost" else nullcontext(),
        me.block(dom.job("maintenance")),
        me.block(dom.job("modify", agent="query")) as held,
    ):
        lease = getattr(held, late)
        monkeypatch.setattr(BaseLease, "remaining", property(shortened))
        me.do(dom.suspend())
    assert events == (["wait"] if outcome == "lost" else ["wait", "wait", "suspend"])


def test_call_works_under_the_job_of_distjob_run(env, monkeypatch):
    env.configure(keepalive=VALUES)
    with env.jobs.begin(env.vm, "modify") as lease:
        monkeypatch.setenv("DISTJOB_VM", env.vm)
        monkeypatch.setenv("DISTJOB_FENCE", str(lease.fence))
        assert env.dom.suspend() == 0


def test_plain_call_in_an_asyncio_block_waits_for_the_blocks_lease(env, monkeypatch):
    async def scenario():
        async with env.async_domain() as dom, dom.job("modify"):
            await asyncio.to_thread(env.raw.suspend)

    waits = []
    monkeypatch.setattr(
        "distjob.libvirt._process.keepalive.time", SimpleNamespace(sleep=waits.append)
    )
    monkeypatch.setattr(BaseLease, "remaining", property(lambda _: WINDOW if waits else 1))
    with installed(env.jobs):
        import_module("distjob.libvirt").install(env.jobs, keepalive=VALUES)
        asyncio.run(scenario())
    assert len(waits) == 1
