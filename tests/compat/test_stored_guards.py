"""Guard files, fences and pickles that earlier releases have written are still checked."""

from __future__ import annotations

import itertools
import json
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from compat.releases import LAST_RELEASE, RELEASES, environment_for
from distjob import Fence, StaleToken
from support.guards import Guard, granted

pytestmark = pytest.mark.second_tier

WRITE_MARKS = """
import json, sys
import distjob
from distjob.fencing import Fence, Guard

def write(path, separate, as_text, kinds):
    fences = {}
    with Guard(path, volatile=True, separate_resources=separate) as guard:
        for kind in kinds:
            for _ in "stale", "newest":
                lease = jobs.begin("name", "modify") if kind == "vm" else jobs.acquire("name")
                with lease:
                    guard.admit("name", Fence.parse(str(lease.fence)) if as_text else lease.fence)
                    fences.setdefault(kind, []).append(str(lease.fence))
    return fences

with distjob.connect({"sqlite": {"path": "jobs.db"}}) as jobs:
    print(json.dumps([write(*case) for case in json.loads(sys.argv[1])]))
"""
ADMIT = """
import json, sys
from distjob import DistjobError
from distjob.fencing import Fence, Guard

def result(text):
    try:
        guard.admit("name", Fence.parse(text))
    except DistjobError as error:
        return type(error).__name__

with Guard("marks.db", volatile=True) as guard:
    print(json.dumps([result(text) for text in json.loads(sys.argv[1])]))
"""
PICKLE = """
import json, pickle, sys
from distjob.fencing import Fence

print(json.dumps([pickle.dumps(Fence.parse(text)).hex() for text in json.loads(sys.argv[1])]))
"""


def tree_of(version: str) -> Path:
    [release] = [release for release in RELEASES if release.version == version]
    if not release.is_in_clone():
        pytest.skip(f"this clone lacks the commit of {version}")
    return release.tree()


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a program on a release. Its input and output are JSON."""

    def run(version: str, program: str, argument: object) -> Any:
        command = [sys.executable, "-P", "-c", program, json.dumps(argument)]
        environment = environment_for(tree_of(version))
        return json.loads(subprocess.check_output(command, env=environment, cwd=tmp_path))

    return run


def test_marks_of_either_setting_refuse_stale_holders(run, tmp_path):
    orders = [("vm", "resource"), ("resource", "vm")]
    options = itertools.product([False, True], [False, True], orders)
    cases = [(str(tmp_path / f"{number}.db"), *one) for number, one in enumerate(options)]
    for case, fences in zip(cases, run("0.10.0", WRITE_MARKS, cases), strict=True):
        check_marks(fences, *case)


def check_marks(fences, path, separate, as_text, kinds):
    # With the default setting, the text of a VM's fence has raised the resource's marks too.
    valid = ["vm"] if as_text and not separate and kinds[-1] == "vm" else kinds
    with Guard(Path(path)) as guard:
        for kind, (stale, _) in fences.items():
            for fence in stale, granted(Fence.parse(stale).token, kind, "name"):
                with pytest.raises(StaleToken):
                    guard.admit("name", fence)
        for kind in valid:
            guard.admit("name", granted(Fence.parse(fences[kind][1]).token, kind, "name"))
        guard.admit("name", fences[kinds[-1]][1])


def test_guard_of_the_last_release_shares_the_file(run, tmp_path):
    with Guard(tmp_path / "marks.db") as guard:
        guard.admit("name", granted(5, "vm", "name"))
        fences = granted(4, "vm", "name"), granted(7, "vm", "name")
        assert run(LAST_RELEASE.version, ADMIT, [*map(str, fences)]) == ["StaleToken", None]
        with pytest.raises(StaleToken):
            guard.admit("name", granted(6, "vm", "name"))
        guard.admit("name", granted(7, "vm", "name"))


@pytest.mark.parametrize("version", ["0.2.0", "0.3.0", "0.4.0", "0.10.0", "0.11.0"])
def test_pickled_fences_are_checked(run, tmp_path, version):
    texts = ["sync:sync=4,agent=4,async=04", "sync:sync=5,agent=5,async=5"]
    stale, newest = (pickle.loads(bytes.fromhex(data)) for data in run(version, PICKLE, texts))
    with Guard(tmp_path / "marks.db") as guard:
        guard.admit("name", newest)
        with pytest.raises(StaleToken):
            guard.admit("name", stale)
