"""Release 0.5.0 reads the outcomes of this one, and its sweeps keep them."""

from __future__ import annotations

import subprocess
import sys

import pytest

import distjob
from compat.releases import RELEASES, environment_for
from distjob import worker
from distjob.history.rules import Outcome
from distjob.worker import protocol

RELEASE = next(release for release in RELEASES if release.version == "0.5.0")
TEXT = ("磁盘: \u0646\u200c\u0634\n\U0001f4be " * 100)[:1000]


@pytest.mark.parametrize("queries", [(10,), (10, 1)], ids=["merged", "appended"])
def test_0_5_0_reads_and_keeps_an_outcome_beyond_keep(tmp_path, quick_folder, queries):
    if not RELEASE.is_in_clone():
        pytest.skip("needs the git history")
    (root := tmp_path / "release").mkdir()
    RELEASE.check_out(root)
    store = {"sqlite": {"path": str(quick_folder / "jobs.db")}}
    settings = store | {"history": {"keep": 3}}
    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        with jobs.adopt("vm", "backup") as lease:
            runner, fields = lease._runner, {"error": "错误", "reason": TEXT}
            runner.run(protocol.write_outcome(runner.state, lease._held, 0, Outcome.FAILED, fields))
    for count in queries:
        with distjob.connect(settings) as jobs:
            for _ in range(count):
                jobs.begin("vm", "query").end()
    # `history` trims by the stored limits, as a sweep does.
    script = f"""import distjob.worker\nwith distjob.connect({store!r}) as jobs:
        assert distjob.__file__.startswith({str(root)!r})
        found = distjob.worker.outcome(jobs, "vm", {ticket!r})
        assert (found.error, found.reason) == {("错误", TEXT)!a}
        assert {ticket!r} in [entry.ticket for entry in jobs.history("vm").entries]
    """
    subprocess.run([sys.executable, "-P", "-c", script], env=environment_for(root), check=True)
