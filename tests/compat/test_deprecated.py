"""Module paths, arguments and command lines of 0.1.0, used as its documentation showed them."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import json
import logging
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import distjob
from distjob import BadRequest, Job, JobTimeout, Slot, StaleToken, WrongJob
from distjob.fencing import Guard
from support.wait import until

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.fixture
def settings(tmp_path: Path) -> Path:
    file = tmp_path / "distjob.yaml"
    file.write_text(json.dumps({"sqlite": {"path": str(tmp_path / "jobs.db")}}))
    return file


def python(*args: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("distjob.metrics", "distjob.hooks.metrics", "Metrics"),
        ("distjob.logs", "distjob.hooks.logs", "LogHook"),
        ("distjob.times", "distjob.history.times", "parse_time"),
        ("distjob.sharded", "distjob", "connect"),
        ("distjob.store", "distjob.backend.findings", "Finding"),
        ("distjob.testing.onloop", "distjob.testing.sync_adapter", "OnLoop"),
        ("distjob.testing.world", "distjob.testing.sim.world", "main"),
    ],
)
def test_moved_name_is_the_new_object_and_warns_in_the_importing_file(old, new, name):
    namespace: dict[str, Any] = {"__name__": "program"}
    with pytest.warns(DeprecationWarning, match=f"use {new}.{name}") as caught:
        exec(compile(f"from {old} import {name}", "program.py", "exec"), namespace)
    assert namespace[name] is getattr(importlib.import_module(new), name)
    assert {warning.filename for warning in caught} == {"program.py"}


@pytest.mark.parametrize("name", ["clock", "deadline"])
def test_modules_that_backends_used_keep_their_old_names(name):
    old, new = (importlib.import_module(f"{base}.{name}") for base in ("distjob", "distjob._util"))
    assert old is new


def test_star_import_has_both_names_of_the_permit_status():
    namespace: dict[str, Any] = {}
    exec("from distjob import *", namespace)
    assert namespace["PlaceStatus"] is namespace["PermitStatus"]


def test_campaign_accepts_its_former_names(tmp_path):
    from distjob.testing.campaign.outcome import judged
    from distjob.testing.campaign.run import Campaign, Played

    with pytest.warns(DeprecationWarning, match="use distjob.testing.campaign.target"):
        from distjob.testing.campaign.ground import Blow, Ground

    class Store(Ground):
        def reign(self):
            return 7

        def faults(self):
            return [Blow("fault", contextlib.nullcontext)]

    with pytest.warns(DeprecationWarning, match="use (target|workers|threads)=") as caught:
        campaign = Campaign(ground=Store(), folder=tmp_path, players=5, hands=6)
    assert len(caught) == 3
    assert (campaign.target.term(), campaign.target.faults()[0].name) == (7, "fault")
    assert (campaign._worker_count, campaign._threads_per_worker) == (5, 6)
    with pytest.warns(DeprecationWarning, match="use target"):
        assert campaign.ground is campaign.target
    played = Played(ttl=1.0, began=0.0, ended=1.0, faults=[], gaps=[], left=[], complaints=[])
    with pytest.warns(DeprecationWarning, match=r"outcome\.check|use linearizability"):
        assert judged(tmp_path, played).judged == {}


def test_current_program_does_not_load_the_forwards(settings):
    program = (
        "import sys, distjob, distjob.aio, distjob.fencing\n"
        "with distjob.connect(sys.argv[1]) as jobs, jobs.begin_async('vm', 'backup'):\n"
        "    jobs.abort('vm')\n"
        "assert 'distjob._compat' not in sys.modules"
    )
    assert python("-c", program, settings).returncode == 0


@pytest.mark.third_tier
def test_simulation_runs_under_its_old_module_name():
    result = python("-m", "distjob.testing.world", "--seed", 7, "--profile", "storm")
    assert result.returncode == 0, result.stderr
    assert result.stdout
    assert "use python -m distjob.testing.sim.world" in result.stderr


@pytest.mark.third_tier
def test_benchmark_runs_under_its_old_module_name(settings):
    result = python("-m", "distjob.testing.bench", "--config", settings, "--quick")
    assert result.returncode == 0, result.stderr
    assert "pair" in result.stdout
    assert "use distjob bench" in result.stderr


@pytest.mark.filterwarnings(r"ignore:abort\(api=:DeprecationWarning")
def test_abort_with_wait_waits_until_the_mask_allows_it(clients):
    owner, other = clients("owner"), clients("other")
    with pytest.raises(WrongJob):
        other.abort("vm", api="stop", wait=1.0)
    with owner.begin_async("vm", "backup", mask=["query"]) as backup:
        with pytest.raises(JobTimeout):
            other.abort("vm", wait=0.0)
        arguments = {"reason": "full", "api": "stop", "wait": 20.0}
        thread = threading.Thread(target=other.abort, args=("vm",), kwargs=arguments)
        thread.start()
        until(lambda: [waiter.api for waiter in owner.status("vm").waiters] == ["stop"])
        backup.allow(Job.ABORT)
        assert backup.wait_abort(20.0).reason == "full"
        thread.join()
    assert other.status("vm").idle


def test_abort_warning_points_at_the_caller_in_both_apis(settings):
    async def program() -> None:
        async with distjob.aio.connect(settings) as jobs:
            await jobs.abort("vm", api="stop")

    with distjob.connect(settings) as jobs, jobs.begin_async("vm", "backup"):
        for call in (lambda: jobs.abort("vm", wait=1), lambda: asyncio.run(program())):
            with pytest.warns(DeprecationWarning, match="call abort") as caught:
                call()
            assert caught[0].filename == __file__


@pytest.mark.parametrize("closed", [False, True], ids=["client open", "client closed"])
def test_orphan_whose_lease_was_not_kept_stays_without_an_owner(clients, closed):
    jobs, gone = clients("jobs"), clients("gone")
    gone.begin_async("vm", "save", on_owner_loss="orphan").set_phase("write")
    gc.collect(0)
    if closed:
        gone.close()
    else:
        until(jobs.orphans)
    [orphan] = jobs.orphans()
    assert (orphan.vm, orphan.long.phase) == ("vm", "write")
    assert jobs.try_begin("vm", Job.MODIFY) is None
    jobs.discard("vm")


@pytest.mark.parametrize(
    "use",
    [
        lambda job: job.allow("query"),
        lambda job: job.nested().end(),
        lambda job: job.set_progress(1),
    ],
    ids=["allow", "nested", "set_progress"],
)
def test_orphan_that_was_used_in_any_way_stays_when_its_lease_is_dropped(clients, use):
    jobs, gone = clients("jobs"), clients("gone")
    use(gone.begin_async("vm", "save", on_owner_loss="orphan"))
    gc.collect(0)
    gone.close()
    assert jobs.discard("vm").left in ("detached", "orphaned")  # orphaned if the close came first


def test_garbage_collected_lease_is_logged_as_a_warning_in_both_apis(settings, caplog):
    async def program() -> None:
        async with distjob.aio.connect(settings) as jobs:
            await jobs.begin("vm-2", Job.MODIFY)

    with distjob.connect(settings) as jobs:
        jobs.begin("vm-1", Job.MODIFY)
    asyncio.run(program())
    records = [record for record in caplog.records if "garbage-collected" in record.getMessage()]
    assert [(record.name, record.levelno) for record in records] == [
        ("distjob", logging.WARNING)
    ] * 2


def test_guard_with_slot_and_token_checks_only_that_slot(tmp_path):
    with Guard(tmp_path / "marks.db", volatile=True) as guard:
        with pytest.warns(DeprecationWarning, match="does not protect across slots") as caught:  # noqa: PT031
            guard.admit("vm", Slot.SYNC, 12)
            guard.admit(vm="vm", slot="async", token=10)
            with guard.exclusively("vm", "sync", token=13):
                pass
            with pytest.raises(StaleToken) as stale, guard.exclusively("vm", Slot.SYNC, 12):
                pytest.fail("the body ran")
            for slot, token in (("disk", 1), ("sync", 0), ("sync", "7")):
                with pytest.raises(BadRequest):
                    guard.admit("vm", slot, token)
        assert {warning.filename for warning in caught} == {__file__}
        assert (stale.value.token, stale.value.highest) == (12, 13)
        assert [guard.highest("vm", slot) for slot in ("sync", "agent", "async")] == [13, 0, 10]


def test_run_without_separator_sets_the_slot_and_takes_a_short_wait(settings):
    words = ("run", "vm", "--job", "modify", "--wait", ".5", "printenv", "DISTJOB_SLOT")
    result = python("-m", "distjob", "--config", settings, *words)
    assert (result.returncode, result.stdout) == (0, "sync\n")
    assert "put -- before 'printenv'" in result.stderr


@pytest.mark.third_tier
def test_run_accepts_the_vm_after_the_separator(settings):
    words = ("run", "--job", "modify", "--", "vm", "printenv", "DISTJOB_VM")
    result = python("-m", "distjob", "--config", settings, *words)
    assert (result.returncode, result.stdout) == (0, "vm\n")
    assert "put -- before 'printenv'" in result.stderr


@pytest.mark.third_tier
def test_abort_with_wait_and_adopt_without_separator(settings):
    with distjob.connect(settings) as jobs:
        jobs.begin_async("vm", "backup").detach()
        result = python("-m", "distjob", "abort", "vm", "--wait", ".5", "--config", settings)
        assert result.returncode == 0
        assert "--wait is deprecated" in result.stderr
        assert jobs.status("vm").long.abort is not None
        result = python("-m", "distjob", "adopt", "--config", settings, "vm", "backup", "false")
        assert result.returncode == 1
        assert "is detached again" in result.stderr


@pytest.mark.parametrize(
    "words",
    [
        "vm --job modify echo --wait 5",
        "vm-1 vm-2 --job modify true",
        "--job modify vm-1 vm-2 true",
        "vm --job modify",
    ],
)
def test_ambiguous_command_without_separator_is_refused(settings, words):
    from click.testing import CliRunner

    from distjob.cli.app import cli

    result = CliRunner().invoke(cli, ["--config", str(settings), "run", *words.split()])
    assert result.exit_code == 2
    assert "-- COMMAND" in result.output
