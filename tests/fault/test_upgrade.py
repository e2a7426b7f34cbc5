"""Controllers are replaced by those of the next version, one by one, while all of them work.

What `docs/reference/compatibility.md` says of releases with the same numbers. The other version
is one that says more than this (`newer`), and the wheel of the commit before this one, or of that
which DISTJOB_BEFORE names: that is tried on all stores.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
import pytest

import distjob
from distjob import Job, clock
from distjob.testing.campaign.outcome import judged
from distjob.testing.campaign.run import TROUBLE, Played
from distjob.testing.campaign.worker import WorkerConfig
from scripts import next_version_worker as newer
from support.fixtures.stores import settings_of
from support.wait import until

TTL = 20.0
"""Seconds; nobody dies, so no session may end."""
PATIENCE = 120.0
ROOT = Path(__file__).parents[2]
BEFORE = os.environ.get("DISTJOB_BEFORE")
ALL = ("sqlite", "redis", "etcd", "zookeeper")
PLAYER = "distjob.testing.campaign.worker"
MODULES = {
    "this": PLAYER,
    "before": "distjob.testing.campaign.player",
    newer.NAME: "scripts.next_version_worker",
}
GRANTED = re.compile('"token": [1-9]')


@pytest.fixture(scope="session")
def before(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder in which the wheel of an earlier commit is unpacked."""
    source, installed = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("before")
    archive = ["git", "-C", ROOT, "archive", "-o", source / "all.zip", BEFORE or "HEAD~"]
    if not shutil.which("git") or subprocess.run(archive, check=bool(BEFORE)).returncode:
        pytest.skip("no history: git knows no commit before this one")
    shutil.unpack_archive(source / "all.zip", source)
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel"]
    subprocess.run(build, cwd=source, check=True)
    shutil.unpack_archive(next(source.glob("dist/*.whl")), installed, "zip")
    which = [sys.executable, "-P", "-c", "import distjob, distjob_redis as r; print(distjob, r)"]
    found = subprocess.check_output(which, env={**os.environ, "PYTHONPATH": str(installed)})
    assert found.count(bytes(installed)) == 2
    return installed


class Controllers:
    """Processes that begin and end random jobs on the same few VMs, and write down what happens."""

    def __init__(self, settings: dict[str, Any], folder: Path) -> None:
        self.settings = {**settings, "session": {"ttl": TTL}}
        self.folder = folder
        self.vms = ["vm-0", "vm-1"]
        self.paths: dict[str, Path] = {}
        """By version, where it is imported from, if not from here."""
        self._started = 0

    def start(self, version: str, stack: ExitStack) -> subprocess.Popen[bytes]:
        """One more, which has been granted some jobs when this returns."""
        self._started += 1
        name = f"{version}-{self._started}"
        task = WorkerConfig(
            name=name,
            seed=name,
            settings={**self.settings, "controller": name},
            folder=str(self.folder),
            vms=self.vms,
            threads=2,
            asyncio=self._started % 3 == 0,
            proxies={},
        )
        words = ["-P", "-W", "always::ResourceWarning", "-m", MODULES[version]]
        with (self.folder / f"{name}.err").open("wb") as errors:
            controller = subprocess.Popen(
                [sys.executable, *words, msgspec.json.encode(task).decode()],
                stdin=subprocess.PIPE,
                stderr=errors,
                env={**os.environ, "PYTHONPATH": str(self.paths.get(version, ROOT / "tests"))},
            )
        stack.callback(end, controller)
        journal = self.folder / f"{name}.jsonl"
        until(lambda: journal.exists() and len(GRANTED.findall(journal.read_text())) > 5, PATIENCE)
        return controller


def end(controller: subprocess.Popen[bytes]) -> None:
    """In good order; a second time does nothing."""
    assert controller.stdin is not None
    controller.stdin.close()
    assert controller.wait(PATIENCE) == 0


def left(settings: dict[str, Any], vms: list[str]) -> list[str]:
    """What stands in the store, once async jobs that were detached are discarded."""
    with distjob.connect(settings) as jobs:
        for vm in vms:
            if jobs.status(vm).long:
                jobs.discard(vm)
            jobs.begin(vm, Job.MODIFY, wait=PATIENCE).end()
        return [str(status) for status in jobs.list()]


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("kind", "other"),
    [
        *((kind, newer.NAME) for kind in ("sqlite", "redis")),
        *((kind, "before") for kind in (ALL if BEFORE else ["redis"])),
    ],
)
def test_one_controller_after_the_other_is_upgraded(
    kind: str, other: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    """And back again: no job is lost, none is granted that another, or a mask, keeps out."""
    folder = tmp_path / "journals"
    folder.mkdir()
    there = Controllers(settings_of(kind, request, tmp_path, fresh_namespace), folder)
    if other == "before":
        there.paths[other] = request.getfixturevalue("before")
    began = clock.monotonic()
    with ExitStack() as stack:
        work = [there.start("this", stack) for _ in range(3)]
        for version in (other, "this"):
            for _ in range(3):
                end(work.pop(0))
                work.append(there.start(version, stack))
        for controller in work:
            end(controller)
    remains = left(there.settings, there.vms)
    errors = "".join(file.read_text() for file in sorted(folder.glob("*.err")))
    played = Played(
        ttl=TTL,
        began=began,
        ended=clock.monotonic(),
        faults=(),
        gaps=(),
        left=remains,
        complaints=[errors] if any(word in errors for word in TROUBLE) else [],
    )
    outcome = judged(folder, played)
    assert outcome.verdict == "held", outcome
    assert outcome.operations["allow", ""], "no mask was changed"
    journals = "".join(file.read_text() for file in folder.glob("*.jsonl"))
    ends = re.findall('^{"lost": "([^"]*)"', journals, re.MULTILINE)
    assert set(ends) == {"this client was closed"}
