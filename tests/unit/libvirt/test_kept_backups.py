"""The job of a plain ``backupBegin`` is kept in the background until the backup ends."""

from __future__ import annotations

import threading
from contextlib import AsyncExitStack
from contextvars import copy_context
from importlib import import_module
from unittest.mock import Mock

import pytest

from support.libvirt_guest import job_state


@pytest.fixture
def threads(libvirt, monkeypatch) -> list[threading.Thread]:
    """Collect the threads that wait for backups, so that the test decides when they run."""
    threads = []
    monkeypatch.setattr("distjob.libvirt._long.backups.start_thread", threads.append)
    return threads


@pytest.fixture
def backups(threads):
    return import_module("distjob.libvirt._long.backups").KeptBackups()


@pytest.fixture
def begin(env, guest, backups):
    """Return a function that begins a backup and keeps its job. ``after`` follows the job's end."""

    def begin(after):
        stack = AsyncExitStack()
        stack.callback(after)
        held = stack.enter_context(env.dom.job("backup"))
        env.dom.backupBegin()
        backups.keep(env.vm, held, stack)
        return held

    return lambda after=lambda: None: copy_context().run(begin, after)


def test_statistics_of_a_finished_backup_are_left_for_the_program(env, guest, threads, begin):
    begin()
    guest.finish()
    env.raw.jobStats = Mock(wraps=env.raw.jobStats)
    threads[0].run()
    env.raw.jobStats.assert_not_called()
    assert job_state(env) == "ended"


def test_finished_backup_is_forgotten(guest, threads, backups, begin):
    held = begin()
    guest.finish()
    threads[0].run()
    held.watch.has_ended = Mock()
    backups.close()
    held.watch.has_ended.assert_not_called()


def test_backup_that_begins_as_the_previous_one_ends_is_still_kept(
    env, guest, threads, backups, begin
):
    begin(after=begin)
    guest.finish()
    threads[0].run()
    backups.close()
    assert job_state(env) == "detached"
    threads[1].run()


def test_close_waits_until_the_job_of_a_finished_backup_has_ended(
    env, guest, threads, backups, begin
):
    held = begin()
    guest.finish()
    held.watch.wakeup = Mock(set=threads[0].run)
    backups.close()
    assert job_state(env) == "ended"


def test_job_is_detached_if_no_thread_can_keep_it(env, guest, begin, monkeypatch):
    monkeypatch.setattr(
        "distjob.libvirt._long.backups.start_thread", Mock(side_effect=RuntimeError)
    )
    begin()
    assert (guest.working, job_state(env)) == ("backupBegin", "detached")
