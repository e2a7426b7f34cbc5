"""The guides' examples with a subprocess are also safe if a reader copies them into a backup."""

import asyncio
import subprocess
from pathlib import Path

import pytest

import distjob
import distjob.aio
from support.services_guide import example

pytestmark = pytest.mark.second_tier
SETTINGS = {"sqlite": {"path": "jobs.db"}}


def run_blocking(copy_disk):
    with distjob.connect(SETTINGS) as jobs:
        copy_disk(jobs, "vm-42")


def run_on_asyncio(copy_disk):
    async def main():
        async with distjob.aio.connect(SETTINGS) as jobs:
            await copy_disk(jobs, "vm-42")

    asyncio.run(main())


@pytest.mark.parametrize(("guide", "run"), [("errors", run_blocking), ("asyncio", run_on_asyncio)])
def test_failed_script_keeps_the_vm_of_an_async_job_locked(guide, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("copy-disk.sh").write_text("#!/bin/sh\nexit 1\n")
    Path("copy-disk.sh").chmod(0o755)
    code = example(guide, "os.killpg")
    code = code.replace('begin(vm, "modify"', 'begin_async(vm, "backup", on_error="detach"')
    names = {"asyncio": asyncio}
    exec(code, names)

    with pytest.raises(subprocess.CalledProcessError):
        run(names["copy_disk"])

    with distjob.connect(SETTINGS) as jobs:
        assert [orphan.vm for orphan in jobs.orphans()] == ["vm-42"]
