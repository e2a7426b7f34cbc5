"""The manual's examples finish their work inside their jobs. support/outlasting has the method."""

from __future__ import annotations

import asyncio
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

import distjob
from support import outlasting
from support.outlasting.cases import CASES, CTRL_C, EVICTION, NORMAL, PATIENCE
from support.services_guide import example
from support.wait import until

pytestmark = pytest.mark.timeout(300)

EARLY_GRANT = 1.0
"""Seconds in which a safe example gets the chance to end its job too early.

No event marks a grant that rightly does not come. An unsafe form has as much time as it needs.
"""


def table():
    for case in CASES:
        for how in case.interruptions:
            is_in_gate = how in (CTRL_C, EVICTION) and not case.needs_database
            marks = [] if is_in_gate else [pytest.mark.third_tier]
            yield pytest.param(case, how, id=f"{case.name}-{how}".replace(" ", "_"), marks=marks)


@pytest.fixture
def run(case, how, tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    Path("distjob.yaml").write_text("{sqlite: {path: jobs.db}, session: {ttl: 600}, history: true}")
    shutil.copy(Path(outlasting.__file__).with_name("probe.py"), tmp_path)
    database = request.getfixturevalue("vms_database") if case.needs_database else None
    with (
        ThreadPoolExecutor(1) as pool,
        distjob.connect("distjob.yaml") as jobs,
        case(jobs, how, database) as run,
    ):
        yield run, pool


def states_of_the_work(run, pool, code, seconds):
    """Return the state of the work at the second controller's grant, and after the work's end."""

    def second_controller():
        with run.take_vm():
            state = run.observe()
            Path("observed").touch()
        return state

    run.start(code)
    run.wait_for("started")
    second = pool.submit(second_controller)
    until(run.second_waits, PATIENCE)
    assert not second.done()

    run.interrupt()
    wait([second], seconds)
    Path("resume").touch()
    at_grant = second.result()
    run.await_end_of_work()
    return at_grant, run.observe()


@pytest.mark.parametrize(("case", "how"), list(table()))
def test_nothing_of_the_work_happens_after_the_next_grant(run, how):
    run, pool = run
    at_grant, at_end = states_of_the_work(run, pool, run.code(), EARLY_GRANT)
    assert at_grant == at_end
    if how == NORMAL:
        assert run.is_done(at_end)


@pytest.mark.third_tier
@pytest.mark.parametrize(("case", "how"), list(table()))
def test_unsafe_form_goes_on_after_the_next_grant(run):
    run, pool = run
    at_grant, at_end = states_of_the_work(run, pool, run.made_unsafe(run.code()), PATIENCE)
    assert at_grant != at_end


def test_thread_of_the_asyncio_guide_does_not_wait_for_the_default_executor():
    """A call in that queue would start later, even after its job was lost."""
    exec(example("asyncio", "def in_thread"), names := {"asyncio": asyncio})
    is_called = threading.Event()

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        busy = loop.run_in_executor(None, is_called.wait, PATIENCE)
        await names["in_thread"](is_called.set)
        assert await busy

    asyncio.run(main())
