"""Test that a guard refuses the writes of a process that was stopped for longer than its TTL.

The tests stop `distjob run` together with its watchdog and its command, as if the host had frozen.
The command resumes first. It checks each write with `distjob guard`, as a user's script would.

Each grant comes with a fence. The guard, at the resource, refuses a fence that a later holder's
fence has made stale.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import distjob
from distjob.cli.demo.processes import freeze
from support.wait import until

pytestmark = [
    pytest.mark.timeout(180),
    pytest.mark.parametrize("config", ["sqlite", "redis", "etcd", "zookeeper"], indirect=True),
]
STOPPED_TTL = 3.0
"""The TTL of the process that is stopped."""
SUCCESSOR_TTL = 20.0
"""The TTL of the next holder, which must not lose its job on a busy machine."""
COMMAND = str(Path(sys.executable).parent / "distjob")
SHELL_WRITER = """
echo ready
while read -r text; do
    if "$0" guard admit --volatile "$1/marks.db"; then
        echo "$text" >> "$1/disk"; echo wrote
    else
        echo "refused: $?"
    fi
done
"""
NESTED_JOB_WRITER = """
import sys
import distjob
from distjob.fencing import Guard

folder, config = sys.argv[1:]
guard = Guard(folder + "/marks.db", volatile=True)
with distjob.connect(config) as jobs, open(folder + "/disk", "a", buffering=1) as disk:
    job = jobs.begin_async("vm", "migration out", on_owner_loss="orphan")
    step = job.nested()
    print("ready", flush=True)
    for text in sys.stdin:
        try:
            guard.admit(step.vm, step.fence)
            disk.write(text)
            print("wrote", flush=True)
        except distjob.StaleToken:
            print("refused: 1", flush=True)
"""


class Writer:
    """A process that holds a job and appends each line of its input to the file `disk`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.stopped: list[int] = []

    def read_line(self) -> str:
        assert self.process.stdout
        return self.process.stdout.readline().strip()

    def send_line(self, text: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(text + "\n")
        self.process.stdin.flush()

    def stop(self) -> None:
        """Stop the process and all its descendants. The last descendant is the writing command."""
        freeze(self.process)  # only this process writes to the store
        self.stopped = [self.process.pid]
        for pid in self.stopped:  # the loop appends each process's children
            os.kill(pid, signal.SIGSTOP)
            until(lambda pid=pid: process_state(pid) == "T")
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text()
            self.stopped += map(int, children.split())

    def resume(self) -> str:
        """Resume the command, read its reply, then resume its ancestors. Return the reply."""
        os.kill(self.stopped.pop(), signal.SIGCONT)
        reply = self.read_line()
        while self.stopped:
            os.kill(self.stopped.pop(), signal.SIGCONT)
        return reply


def process_state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


@pytest.fixture
def start_writer(
    start: Callable[..., Any], config: Path, tmp_path: Path
) -> Iterator[Callable[..., Writer]]:
    """Yield a function that starts a `Writer` and waits until it holds its job.

    With arguments, the function runs that distjob command. Without, it runs `NESTED_JOB_WRITER`.
    """
    writers: list[Writer] = []

    def start_writer(*args: str) -> Writer:
        session = {"ttl": SUCCESSOR_TTL if writers else STOPPED_TTL}
        config.write_text(json.dumps(json.loads(config.read_text()) | {"session": session}))
        run_args = ("--config", str(config), "--", "sh", "-c", SHELL_WRITER, COMMAND, str(tmp_path))
        python_command = (sys.executable, "-c", NESTED_JOB_WRITER, str(tmp_path), str(config))
        writer = Writer(
            start(
                [COMMAND, *args, *run_args] if args else python_command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                process_group=0,
            )
        )
        writers.append(writer)
        assert writer.read_line() == "ready"
        return writer

    yield start_writer
    for writer in writers:
        for pid in writer.stopped:
            os.kill(pid, signal.SIGKILL)


MIGRATE = ("run", "vm", "--async", "migration out", "--on-owner-loss", "release", "--wait", "60")
MODIFY = ("run", "vm", "--job", "modify", "--wait", "60")


@pytest.mark.parametrize(
    ("first", "second"), [(MIGRATE, MODIFY), (MODIFY, MIGRATE)], ids=["1", "2"]
)
def test_guard_refuses_a_command_that_was_stopped_beyond_its_ttl(
    start_writer: Callable[..., Writer],
    tmp_path: Path,
    first: tuple[str, ...],
    second: tuple[str, ...],
) -> None:
    """A sync job makes the fence of an earlier async job stale, and vice versa."""
    old = start_writer(*first)
    old.send_line("in time")
    assert old.read_line() == "wrote"
    old.stop()
    old.send_line("too late")
    new = start_writer(*second)
    new.send_line("by the next")
    assert new.read_line() == "wrote"
    assert old.resume() == "refused: 1"
    assert old.process.wait(60) == 70  # the exit code of `distjob run` for a lost lease
    new.send_line("and again")
    assert new.read_line() == "wrote"
    assert (tmp_path / "disk").read_text().splitlines() == ["in time", "by the next", "and again"]


def test_guard_refuses_the_old_owners_nested_job_after_adoption(
    start_writer: Callable[..., Writer], tmp_path: Path, config: Path
) -> None:
    old = start_writer()
    old.send_line("in time")
    assert old.read_line() == "wrote"
    old.stop()
    old.send_line("too late")
    with distjob.connect(config) as jobs:
        until(jobs.orphans)
    new = start_writer("adopt", "vm", "migration out")
    new.send_line("by the adopter")
    assert new.read_line() == "wrote"
    assert old.resume() == "refused: 1"
    assert (tmp_path / "disk").read_text().splitlines() == ["in time", "by the adopter"]
