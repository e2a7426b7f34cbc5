"""After an interruption, a call either never starts, or is awaited while its job is held."""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import nullcontext
from importlib import import_module

import pytest

from distjob import ConfigError
from support.libvirt_guest import TIMEOUT, Stop, job_state


@pytest.mark.parametrize(("how", "job"), [("call", "ended"), ("block", "held")])
def test_call_whose_thread_starts_after_an_interruption_is_not_made(
    env, guest, monkeypatch, how, job
):
    def start_late(thread):
        threads.append(thread)
        raise Stop

    threads = []
    monkeypatch.setattr("distjob.libvirt.blocking.start_thread", start_late)
    with env.dom.job("dump") if how == "block" else nullcontext():
        with pytest.raises(Stop):
            env.dom.coreDump()
        threads[0].run()
        assert (guest.calls, job_state(env)) == ([], job)


@pytest.mark.parametrize("call", ["suspend", "destroy"])
def test_cancelled_task_holds_its_job_until_a_short_call_returns(env, call):
    def block_under_the_job():
        if not env.jobs.status(env.vm).idle:  # the first kill of destroy has no job
            started.set()
            assert proceed.wait(TIMEOUT)

    async def scenario():
        async with env.async_domain() as dom:
            task = asyncio.create_task(getattr(dom, call)())
            assert await asyncio.to_thread(started.wait, TIMEOUT)
            task.cancel()
            await asyncio.sleep(0)
            status = await dom._settings.jobs.status(env.vm)
            proceed.set()
            await asyncio.wait([task])
            return len(status.holders), task.cancelled()

    started, proceed = threading.Event(), threading.Event()
    setattr(env.raw, call, block_under_the_job)
    assert asyncio.run(scenario()) == (1, True)


def test_call_that_is_abandoned_before_its_thread_starts_is_not_made(libvirt):
    calls = []
    worker = import_module("distjob.libvirt._process.runtime").Worker(lambda: calls.append("made"))
    worker.abandon()
    worker.run()
    assert calls == []


@pytest.fixture
def green(libvirt, monkeypatch):
    """Return the module for greenlets, which treats this process as monkey-patched."""
    green = import_module("distjob.libvirt._process.green")
    monkeypatch.setattr(green, "is_green", lambda: True)
    monkeypatch.setattr(green, "_is_hub_callback", lambda: False)
    return green


def test_timeout_of_a_greenlet_is_raised_only_after_libvirt_has_returned(green, monkeypatch):
    def wait_readable(descriptor):
        if not events:
            events.append("timeout")
            raise Stop
        proceed.set()
        os.read(descriptor, 1)

    events, proceed = [], threading.Event()
    monkeypatch.setattr(green, "_wait_readable", wait_readable)
    with pytest.raises(Stop):
        green.offload(lambda: proceed.wait(TIMEOUT) and events.append("returned"))
    assert events == ["timeout", "returned"]


def test_call_from_a_thread_that_cannot_reach_the_greenlets_is_refused(green):
    with pytest.raises(ConfigError, match="native thread"):
        green.Hub().run(pytest.fail)
