"""Run the Node.js recipe of docs/howto/other-systems.md."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

import distjob

RECIPE = Path(__file__).parents[2] / "docs" / "examples" / "scripts" / "with-job.mjs"
PROGRAM = """
const work = async (fence, lost) => {
  console.log(fence);
  await Promise.race([once(process.stdin, "data"), once(lost, "abort")]);
  return "done";
};
console.log(await withJob("vm", oneStep, work).catch((error) => error.message));
process.exit();
"""


@pytest.mark.parametrize("event", ["done", "busy", "evicted", "killed"])
def test_program_holds_a_job_through_the_command(start, tmp_path, event):
    (tmp_path / "main.mjs").write_text(RECIPE.read_text() + PROGRAM)
    config = tmp_path / "distjob.yaml"
    config.write_text(f"sqlite: {{path: {tmp_path / 'jobs.db'}}}\njob: {{wait: 1}}\n")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "DISTJOB_CONFIG": str(config)}
    with distjob.connect(config) as jobs:
        other = jobs.begin("vm" if event == "busy" else "other", "modify")
        node = start(["node", "main.mjs"], cwd=tmp_path, env=env, stdin=PIPE, stdout=PIPE)
        first = node.stdout.readline().decode()
        other.end()
        if event == "busy":
            assert first == "the job on vm was not granted: exit code 75\n"
            return
        [holder] = jobs.status("vm").holders
        assert f"sync={holder.token}" in first
        if event == "done":
            assert node.communicate(b"\n", timeout=60)[0] == b"done\n"
        elif event == "evicted":
            jobs.evict("vm", [holder.ticket])
            assert node.stdout.readline() == b"the job on vm was lost\n"
        else:
            node.kill()
        jobs.wait_idle("vm", wait=60)
