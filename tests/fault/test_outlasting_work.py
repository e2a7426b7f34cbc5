"""The manual's examples finish their work inside their jobs. support/outlasting has the method."""

from __future__ import annotations

import asyncio
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

import distjob
import distjob.aio
from support import outlasting
from support.outlasting.cases import CASES, CTRL_C, EVICTION, NORMAL, PATIENCE
from support.recipes.program import replaced
from support.services_guide import example
from support.wait import until

pytestmark = pytest.mark.timeout(300)

EARLY_GRANT = 1.0
"""Seconds in which a safe example gets the chance to end its job too early.

No event marks a grant that rightly does not come. An unsafe one has as much time as it needs.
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
def test_careless_form_goes_on_after_the_next_grant_unless_distjob_keeps_its_job(run, how):
    run, pool = run
    is_safe = how in run.kept_by_distjob
    code = run.made_careless(run.code())
    at_grant, at_end = states_of_the_work(run, pool, code, EARLY_GRANT if is_safe else PATIENCE)
    assert (at_grant == at_end) == is_safe


@pytest.mark.parametrize("is_shielded", [True, False])
def test_cancelled_caller_of_the_asyncio_example_commits_only_with_the_shield(
    is_shielded, tmp_path
):
    code = example("asyncio", "def grow")
    code = code if is_shielded else replaced(code, "asyncio.shield(task)", "task")
    exec(code, names := {"asyncio": asyncio})
    has_begun, may_finish, events = threading.Event(), threading.Event(), []

    def grow_disk(_vm, _fence):
        has_begun.set()
        assert may_finish.wait(PATIENCE)
        events.append("grown")
        return 20

    async def commit(vm, size):
        await asyncio.sleep(0.05)
        events.append(f"{vm} has {size} GiB")

    async def main():
        async with distjob.aio.connect({"sqlite": {"path": str(tmp_path / "jobs.db")}}) as jobs:
            caller = asyncio.create_task(names["grow"](jobs, "vm-42", grow_disk, commit))
            assert await asyncio.to_thread(has_begun.wait, PATIENCE)
            caller.cancel()
            with pytest.raises(asyncio.CancelledError):
                await caller
            assert await jobs.try_begin("vm-42", "modify") is None
            may_finish.set()
            async with jobs.begin("vm-42", "modify", wait=PATIENCE):
                events.append("next job")

    asyncio.run(main())

    committed = ["vm-42 has 20 GiB"] if is_shielded else []
    assert events == ["grown", *committed, "next job"]
    assert not names["running"]
