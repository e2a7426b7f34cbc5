"""Two controller processes change one test-driver domain through one libvirt daemon.

In each round, a controller suspends the domain, reads its memory size, sets a larger size, and
resumes it. libvirt serializes single calls but not whole rounds, so without jobs some increments
are lost.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from support.servers import Libvirtd, require_libvirt

pytestmark = pytest.mark.xdist_group("libvirt")
ROUNDS = 200
KIB = 1024
CONTROLLER = """
import sys
from contextlib import nullcontext, suppress
import distjob
import libvirt
from distjob.libvirt import Domains

uri, store, locked, rounds, kib = sys.argv[1:]
libvirt.registerErrorHandler(lambda *_: None, None)
raw = libvirt.open(uri).lookupByName("test")
with distjob.connect({"sqlite": {"path": store}, "session": {"ttl": 2}}) as jobs:
    dom = Domains(jobs).domain(raw)
    block, target = (dom.job, dom) if locked == "locked" else (lambda _: nullcontext(), raw)
    print("ready", flush=True)
    sys.stdin.readline()
    for number in range(int(rounds)):
        with block("modify") as held:
            if held is None or held.state[0] == libvirt.VIR_DOMAIN_RUNNING:
                with suppress(libvirt.libvirtError):  # without jobs, it may be suspended already
                    target.suspend()
            memory = target.info()[2]
            target.setMemory(memory + int(kib))
            with suppress(libvirt.libvirtError):
                target.resume()
        print(number, flush=True)
"""
Start = Callable[..., subprocess.Popen[Any]]


class Controllers:
    """Two controller processes that wait for `begin_rounds`. ``mode`` is "locked" or "unlocked"."""

    def __init__(self, start: Start, daemon: Libvirtd, store: Path, mode: str) -> None:
        uri = daemon.uri("test")
        # The test driver keeps its state only while a connection is open. This connection ensures
        # that both controllers see the same domain.
        self._conn = require_libvirt().open(uri)
        self._raw = self._conn.lookupByName("test")
        self._initial_memory = self._raw.info()[2]
        argv = [sys.executable, "-c", CONTROLLER, uri, str(store), mode, str(ROUNDS), str(KIB)]
        self.processes = [
            start(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(2)
        ]
        for process in self.processes:
            assert process.stdout.readline() == "ready\n"

    def begin_rounds(self) -> None:
        for process in self.processes:
            process.stdin.write("go\n")
            process.stdin.flush()

    def finish(self) -> list[int]:
        """Wait for both controllers, and return the number of unread rounds that each reported."""
        rounds = [
            len(process.communicate(timeout=100)[0].splitlines()) for process in self.processes
        ]
        print(f"\nrounds reported: {rounds}; increments applied: {self.increments:g}")
        return rounds

    @property
    def increments(self) -> float:
        rounds: float = (self._raw.info()[2] - self._initial_memory) / KIB
        return rounds

    @property
    def domain_is_running(self) -> bool:
        return bool(self._raw.state()[0] == require_libvirt().VIR_DOMAIN_RUNNING)


def test_increments_are_lost_without_jobs(start: Start, libvirtd: Libvirtd, tmp_path: Path) -> None:
    controllers = Controllers(start, libvirtd, tmp_path / "jobs.db", "unlocked")
    controllers.begin_rounds()
    assert controllers.finish() == [ROUNDS, ROUNDS]
    assert controllers.increments < 2 * ROUNDS


def test_no_increment_is_lost_with_jobs(start: Start, libvirtd: Libvirtd, tmp_path: Path) -> None:
    controllers = Controllers(start, libvirtd, tmp_path / "jobs.db", "locked")
    controllers.begin_rounds()
    assert controllers.finish() == [ROUNDS, ROUNDS]
    assert controllers.increments == 2 * ROUNDS
    assert controllers.domain_is_running


@pytest.mark.second_tier
def test_no_increment_is_lost_when_a_controller_is_killed(
    start: Start, libvirtd: Libvirtd, tmp_path: Path
) -> None:
    controllers = Controllers(start, libvirtd, tmp_path / "jobs.db", "locked")
    controllers.begin_rounds()
    victim = controllers.processes[0]
    read = random.randrange(1, ROUNDS // 2)
    for _ in range(read):
        victim.stdout.readline()
    victim.kill()
    rest, second = controllers.finish()
    assert second == ROUNDS
    # The killed controller may have applied one increment that it did not report.
    assert controllers.increments - (read + rest + second) in (0, 1)
    # This holds even if the controller was killed between suspend and resume.
    assert controllers.domain_is_running
