"""Handlers that cannot run, that raise unusual exceptions, or that never return."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

import pytest

import distjob
from distjob import BadRequest, JobFailed, worker
from distjob.worker import aio, loop
from support.wait import until
from support.workers import do, ending, module_for, nothing, running, until_aborted


@pytest.fixture(autouse=True)
def ticket(jobs):
    return worker.accept(jobs, "vm", "backup")


def generator(_job):
    yield


async def async_generator(_job):
    yield


@pytest.mark.parametrize("handler", [generator, async_generator, partial(generator)])
def test_generator_is_refused(jobs, settings, handler):
    async def main():
        async with distjob.aio.connect(settings) as client:
            await aio.run(client, {"backup": handler})

    for run in partial(worker.run, jobs, {"backup": handler}), lambda: asyncio.run(main()):
        with pytest.raises(BadRequest, match="generator"):
            run()


@pytest.mark.parametrize("hidden", [generator, async_generator, nothing])
def test_code_that_a_handler_returns_does_not_count_as_done(jobs, start, ticket, hidden):
    async def handler(job):
        return hidden(job)

    start({"backup": handler}, attempts=1)
    assert ending(jobs, "vm", ticket)[:2] == ("failed", "BadRequest")


class NoRoom(JobFailed):
    pass


class Unprintable(Exception):
    def __str__(self):
        raise TypeError


class Falsy(Exception):
    def __len__(self):
        return 0


TEXT = "磁盘已满\u3000می\u200cشود plein\u00a0: 👩\u200d💻" * 30


@pytest.mark.parametrize(
    ("error", "expected", "public"),
    [
        (JobFailed(TEXT), ("failed", "JobFailed", TEXT), TEXT),
        (OSError(TEXT), ("failed", "OSError", TEXT), None),
        (OSError("\udcff\x1b[2J"), ("failed", "OSError", "??[2J"), None),
        (OSError("x" * 2000), ("failed", "OSError", "x" * 997 + "..."), None),
        (NoRoom("full"), ("failed", "NoRoom", "full"), "full"),
        (Unprintable(), ("failed", "Unprintable", "(its __str__ has raised TypeError)"), None),
        (Falsy("empty"), ("failed", "Falsy", "empty"), None),
        (ExceptionGroup("", [OSError("a")]), ("failed", "OSError", "a"), None),
        (ExceptionGroup("", [NoRoom("a"), JobFailed("b")]), ("failed", "NoRoom", "a; b"), "a; b"),
        (
            ExceptionGroup("", [NoRoom("a"), OSError("b")]),
            ("failed", "ExceptionGroup", "NoRoom: a; OSError: b"),
            None,
        ),
        (SystemExit("bad flag"), ("failed", "SystemExit", "bad flag"), None),
        (GeneratorExit(), ("failed", "GeneratorExit", None), None),
        (asyncio.CancelledError(), ("failed", "CancelledError", None), None),
    ],
    ids=lambda value: type(value).__name__,
)
def test_exception_reaches_the_outcome(jobs, start, ticket, caplog, error, expected, public):
    caplog.set_level("CRITICAL", "distjob")  # xdist cannot send a log with a lone surrogate

    async def handler(_job):
        raise error

    start({"backup": handler}, attempts=1)
    assert ending(jobs, "vm", ticket) == expected
    assert worker.outcome(jobs, "vm", ticket).public()["reason"] == public


def test_job_failed_that_a_stop_has_caused_does_not_end_the_job(jobs, start):
    async def handler(job):
        try:
            await until_aborted(job)
        except BaseException:  # noqa: BLE001
            raise JobFailed("the copy has failed") from None

    with start({"backup": handler}):
        until(lambda: running(jobs))
    assert jobs.status("vm").long.awaits_worker


@pytest.mark.parametrize("is_hung", [False, True])
@pytest.mark.second_tier
def test_attempts_that_reach_the_time_limit_count_and_leave_the_pool(jobs, start, ticket, is_hung):
    release = threading.Event()

    async def handler(job):
        if not is_hung:
            await do(job.wait_abort())
        elif module_for(job) is aio:
            await asyncio.to_thread(release.wait)
        else:
            release.wait()

    start({"backup": handler}, {"session": {"ttl": 5}}, attempts=2, concurrency=1, hold=0.2)
    try:
        state, _, reason = ending(jobs, "vm", ticket)
    finally:
        release.set()
    assert (state, jobs.status("vm").long.accepted.attempts) == ("given up", 2)
    assert "time limit (hold=0.2)" in reason


@pytest.mark.parametrize("start", ["blocking"], indirect=True)
@pytest.mark.second_tier
def test_handlers_that_never_return_are_bounded(jobs, start, monkeypatch, caplog):
    monkeypatch.setattr(loop, "MAX_HUNG", 1)
    release = threading.Event()

    async def hang(_job):
        release.wait()

    for vm in "xy":
        worker.accept(jobs, vm, "backup")
    start({"backup": hang}, {"session": {"ttl": 5}}, attempts=1, concurrency=1, hold=1)
    try:
        until(lambda: (job := jobs.status("x").long).accepted.attempts and job.left)
        assert jobs.status("y").long.accepted.attempts == 0
        assert "restart this worker" in caplog.text
    finally:
        release.set()
