"""The guides' examples with a subprocess stay safe when a reader extends them as advised."""

import asyncio
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import distjob
import distjob.aio
from distjob.fencing import Guard
from support.outlasting.cases import after_line, has_exited
from support.plugins.processes import started
from support.recipes.program import replaced
from support.services_guide import example
from support.wait import until

pytestmark = pytest.mark.second_tier
SETTINGS = {"sqlite": {"path": "jobs.db"}}

# This code continues the block of the example's job. The process freezes after `lease.check()`.
RENAME_INSIDE_A_GUARD = """
        os.kill(os.getpid(), signal.SIGSTOP)
        with guard.exclusively(vm, lease.fence):
            os.replace(f"disk.{lease.token}", "disk")


import distjob
from distjob.fencing import Guard

with distjob.connect("distjob.yaml") as jobs, Guard("marks.db", volatile=True) as guard:
    try:
        copy_disk(jobs, "vm-42")
    except distjob.StaleToken:
        print("refused")
"""


def run_blocking(copy_disk):
    with distjob.connect(SETTINGS) as jobs:
        copy_disk(jobs, "vm-42")


def run_on_asyncio(copy_disk):
    async def main():
        async with distjob.aio.connect(SETTINGS) as jobs:
            await copy_disk(jobs, "vm-42")

    asyncio.run(main())


both_guides = pytest.mark.parametrize(
    ("guide", "run"), [("errors", run_blocking), ("asyncio", run_on_asyncio)]
)


@both_guides
def test_script_that_is_killed_for_a_lost_job_raises_lease_lost(guide, run, tmp_path, monkeypatch):
    """A caller that got CalledProcessError would clean up, under the next controller's job."""
    monkeypatch.chdir(tmp_path)
    Path("copy-disk.sh").write_text("#!/bin/sh\ntouch started\nexec sleep 100\n")
    Path("copy-disk.sh").chmod(0o755)
    exec(example(guide, "os.killpg"), names := {"asyncio": asyncio})

    with distjob.connect(SETTINGS) as jobs, ThreadPoolExecutor(1) as pool:
        copy = pool.submit(run, names["copy_disk"])
        until(Path("started").exists, 60)
        jobs.evict("vm-42", [job.ticket for job in jobs.status("vm-42").holders])

        with pytest.raises(distjob.LeaseLost):
            copy.result()


def test_cancellation_during_the_start_of_the_script_kills_its_child(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("copy-disk.sh").write_text("#!/bin/sh\nsleep 300 &\necho $! >pid\nmv pid child\nwait\n")
    Path("copy-disk.sh").chmod(0o755)
    exec(example("asyncio", "os.killpg"), names := {"asyncio": asyncio})

    async def main():
        loop = asyncio.get_running_loop()
        connect_pipe = loop.connect_read_pipe

        async def cancel_and_connect(*arguments):
            await asyncio.to_thread(until, Path("child").exists, 60)
            copy.cancel()
            return await connect_pipe(*arguments)

        monkeypatch.setattr(loop, "connect_read_pipe", cancel_and_connect)
        async with distjob.aio.connect(SETTINGS) as jobs:
            copy = asyncio.create_task(names["copy_disk"](jobs, "vm-42"))
            with pytest.raises(asyncio.CancelledError):
                await copy

    asyncio.run(main())

    until(lambda: has_exited(int(Path("child").read_text())), 30)


@pytest.mark.parametrize("guide", ["errors", "asyncio"])
def test_kill_begins_with_the_script_and_reaches_groups_that_start_meanwhile(guide):
    """Each process starts the next one just before its death. Process 3 belongs to root."""
    processes, killed = [5, 3, 1], []

    def killpg(group, _signal):
        if group == 3:
            raise PermissionError
        killed.append(group)
        if group < 8:
            processes.append(group + 1)

    exec(example(guide, "os.killpg"), names := {})
    names["os"] = SimpleNamespace(
        listdir=lambda _: ["self", *map(str, processes)],
        getsid=lambda pid: 1 if pid == 1 else 5,
        getpgid=lambda pid: pid,
        killpg=killpg,
    )

    names["kill_session"](5)

    assert killed == [5, 6, 7, 8]


@both_guides
def test_failed_script_keeps_the_vm_of_an_async_job_locked(guide, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("copy-disk.sh").write_text("#!/bin/sh\nexit 1\n")
    Path("copy-disk.sh").chmod(0o755)
    code = example(guide, "os.killpg")
    code = replaced(code, 'begin(vm, "modify"', 'begin_async(vm, "backup"')
    prefix = "await " if guide == "asyncio" else ""
    code = after_line(code, "begin_async", f"    {prefix}lease.set_phase('copy')")
    names = {"asyncio": asyncio}
    exec(code, names)

    with pytest.raises(subprocess.CalledProcessError):
        run(names["copy_disk"])

    with distjob.connect(SETTINGS) as jobs:
        assert [orphan.vm for orphan in jobs.orphans()] == ["vm-42"]


@pytest.mark.parametrize("is_evicted", [False, True])
def test_frozen_process_renames_the_scripts_file_only_if_no_newer_holder_has_written(
    is_evicted, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    Path("distjob.yaml").write_text("sqlite: {path: jobs.db}\nsession: {ttl: 600}\n")
    Path("copy-disk.sh").write_text('#!/bin/sh\nprintf copy >"$2"\n')
    Path("copy-disk.sh").chmod(0o755)
    code = example("errors", "os.killpg").replace("vm]", 'vm, f"disk.{lease.token}"]')
    command = [sys.executable, "-c", code + RENAME_INSIDE_A_GUARD]

    with (
        distjob.connect("distjob.yaml") as jobs,
        Guard("marks.db", volatile=True) as guard,
        started(command, stdout=subprocess.PIPE, text=True) as frozen,
    ):
        _, status = os.waitpid(frozen.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        if is_evicted:
            [holder] = jobs.status("vm-42").holders
            jobs.evict("vm-42", [holder.ticket])
            with jobs.begin("vm-42", "modify") as newer, guard.exclusively("vm-42", newer.fence):
                Path("disk").write_text("newer")
        frozen.send_signal(signal.SIGCONT)
        output, _ = frozen.communicate(timeout=60)

    assert frozen.returncode == 0
    assert output == ("refused\n" if is_evicted else "")
    assert Path("disk").read_text() == ("newer" if is_evicted else "copy")
