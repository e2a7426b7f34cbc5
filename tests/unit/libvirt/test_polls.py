"""Polls leave the program its connection, its statistics and its error handler."""

from __future__ import annotations

import gc
import weakref
from contextlib import ExitStack
from importlib import import_module
from unittest.mock import Mock

import pytest

from support.libvirt_guest import job_state, owning
from support.wait import until


@pytest.fixture
def polls(libvirt):
    return import_module("distjob.libvirt._process.polls")


@pytest.mark.parametrize(("calls", "expected"), [(3, True), (4, False)])
def test_poll_never_takes_the_last_slot(env, polls, calls, expected):
    with ExitStack() as stack:
        for _ in range(calls):
            stack.enter_context(polls.long_call(env.conn))
        assert stack.enter_context(polls.turn(env.raw)) is expected


def test_connection_has_one_poll_at_a_time(env, polls):
    for _ in range(2):
        with polls.turn(env.raw) as first, polls.turn(env.raw) as second:
            assert (first, second) == (True, False)


def test_guest_with_an_occupied_monitor_is_not_polled(env, polls):
    env.conn.getType, env.raw.controlInfo = lambda: "QEMU", lambda: [1, 0, 0]
    with polls.turn(env.raw) as has_turn:
        assert not has_turn


def test_error_handler_gets_the_programs_errors_but_not_those_of_a_probe(env, libvirt, polls):
    env.raw.undefine()
    env.raw.destroy()
    libvirt.registerErrorHandler(handler := Mock(), None)
    assert not polls.is_idle(env.raw)
    with pytest.raises(libvirt.libvirtError):
        env.raw.state()
    handler.assert_called_once()


def test_abort_needs_no_turn(env, me, dom, guest, polls):
    guest.in_call = lambda: (env.jobs.abort(env.vm), guest.work())
    with polls.turn(env.raw), pytest.raises(guest.libvirt.libvirtError, match="ABORTED"):
        me.do(dom.coreDump())


def test_abort_is_sent_although_the_monitor_is_never_idle(env, me, dom, guest):
    env.conn.getType, env.raw.controlInfo = lambda: "QEMU", lambda: [1, 0, 0]
    guest.in_call = lambda: (env.jobs.abort(env.vm), guest.work())
    with pytest.raises(guest.libvirt.libvirtError, match="ABORTED"):
        me.do(dom.coreDump())


def test_end_of_a_backup_is_noticed_without_a_turn(env, me, dom, guest, polls):
    env.raw.jobInfo = Mock(side_effect=AssertionError)
    env.raw.backupGetXMLDesc = lambda: (
        guest.finish() if guest.working else guest.fail("NO_DOMAIN_BACKUP")
    )
    with polls.turn(env.raw):
        me.do(dom.backupBegin())
    assert job_state(env) == "ended"
    assert env.raw.jobStats(guest.libvirt.VIR_DOMAIN_JOB_STATS_COMPLETED)["success"]


def test_exit_of_an_adoption_needs_no_turn(env, me, dom, guest, polls):
    with polls.turn(env.raw), owning(env, me, dom, "adopt", "dump"):
        pass
    assert job_state(env) == "ended"


def test_poll_works_if_no_thread_can_start(env, guest, polls, monkeypatch):
    monkeypatch.setattr(polls, "start_thread", Mock(side_effect=RuntimeError))
    guest.when_polled(guest.finish)
    assert env.dom.backupBegin() == 0


@pytest.mark.parametrize("how", ["call", "block", "adopt", "lease"])
def test_ended_job_keeps_no_libvirt_object(env, me, tmp_path, how):
    raw = env.conn.lookupByName("test")
    dom, reference = me.domains.domain(raw), weakref.ref(raw)
    gc.disable()
    try:
        with owning(env, me, dom, how, "dump") as _held:
            me.do(dom.coreDump(str(tmp_path / "core")))
        del raw, dom
        until(lambda: reference() is None)
    finally:
        gc.enable()
