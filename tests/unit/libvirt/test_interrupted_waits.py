"""After an interruption, a call either never starts, or is awaited while its job is held."""

from __future__ import annotations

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


@pytest.fixture
def green(libvirt, monkeypatch):
    """Return the module for greenlets, which treats this process as monkey-patched."""
    green = import_module("distjob.libvirt.green")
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
