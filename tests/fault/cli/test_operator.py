"""Test the operator commands through the installed executable, on real stores.

A separate process holds the jobs, and reports what happens to them. An async job (``long`` in a
status) is a long job, such as a backup. It can be left without an owner, by a detach or as the
orphan of a dead owner, and can then be adopted or discarded. Exit codes: 70 means that ``run``
stopped its command, 75 that a wait timed out, and 143 SIGTERM.
"""

from __future__ import annotations

import json
import os
import pty
import queue
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from distjob import Client, Fence, Slot, connect
from distjob.config import load
from support import wait
from support.leases import keep
from support.plugins.processes import end, started

TIMEOUT = 30.0
until = partial(wait.until, seconds=TIMEOUT, interval=0.02)
TTL = 20.0
"""Long enough that no session expires during a test."""
COMMAND = str(Path(sys.executable).parent / "distjob")
HOLDER_SCRIPT = """
import json, sys
import distjob

def emit(event, **data):
    print(json.dumps({"event": event, **data}), flush=True)

config, mode = sys.argv[1:]
with distjob.connect(config) as jobs:
    if mode == "modify":
        lease = jobs.begin("vm", "modify", agent="modify", api="holder")
    else:
        lease = jobs.begin_async("vm", "backup", on_owner_loss=mode, api="holder")
        lease.set_phase("copying")
        lease.set_progress(3, 12, "GiB")
        lease.on_abort(lambda request: emit("abort", reason=request.reason))
    lease.on_lost(lambda: emit("lost"))
    emit("held", token=lease.token)
    for line in sys.stdin:
        try:
            getattr(lease, line.strip())()
            emit(line.strip())
        except distjob.DistjobError as error:
            emit("error", kind=type(error).__name__, message=str(error))
"""

pytestmark = pytest.mark.timeout(180)


def on_store(kind: str) -> pytest.MarkDecorator:
    """Run a test on one store only. The contract tests show that all stores behave alike."""
    return pytest.mark.parametrize("config", [kind], indirect=True)


class Holder:
    """A process that holds a job on the VM ``vm``."""

    def __init__(self, config: Path, mode: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", HOLDER_SCRIPT, str(config), mode],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._events: queue.Queue[dict[str, Any]] = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        self.token: int = self.expect("held")["token"]

    def _read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            self._events.put(json.loads(line))

    def expect(self, event: str) -> dict[str, Any]:
        """Return the process's next event, and assert that it has the given name."""
        received = self._events.get(timeout=TIMEOUT)
        assert received["event"] == event, received
        return received

    def call(self, method: str) -> None:
        """Make the process call a method of its lease."""
        assert self.process.stdin
        self.process.stdin.write(f"{method}\n")
        self.process.stdin.flush()

    def close(self) -> None:
        self.process.kill()
        self._reader.join(TIMEOUT)
        end(self.process)


@pytest.fixture
def holder(config: Path) -> Iterator[Callable[[str], Holder]]:
    """Return a function that starts a `Holder`.

    The mode "modify" holds a modify job. "release" and "orphan" hold a backup job with that
    ``on_owner_loss``.
    """
    _set_ttl(config, TTL)
    holders: list[Holder] = []

    def start(mode: str) -> Holder:
        holders.append(Holder(config, mode))
        return holders[-1]

    yield start
    for process in holders:
        process.close()


@pytest.fixture
def jobs(config: Path, holder: Any) -> Iterator[Client]:
    with connect(config) as client:
        yield client


def _set_ttl(config: Path, ttl: float) -> None:
    settings = json.loads(config.read_text()) | {"session": {"ttl": ttl}}
    config.write_text(json.dumps(settings))


def distjob(config: Path, *args: str, stdin: int = subprocess.DEVNULL) -> tuple[int, str, str]:
    """Run the command, and return its exit code, stdout and stderr."""
    environment = os.environ | {"DISTJOB_CONFIG": str(config)}
    completed = subprocess.run(
        [COMMAND, *args],
        stdin=stdin,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=90,
    )
    assert "Traceback" not in completed.stderr, completed.stderr
    return completed.returncode, completed.stdout, completed.stderr


def rows(text: str) -> list[dict[str, str]]:
    names, *lines = [line.split("\t") for line in text.splitlines()]
    return [dict(zip(names, line, strict=True)) for line in lines]


# -- ls -------------------------------------------------------------------------------------------


@on_store("etcd")
def test_ls_shows_jobs_of_other_processes(config: Path, holder: Any, jobs: Client) -> None:
    location = f" in namespace {load(config).namespace!r}\n"
    assert distjob(config, "ls") == (0, "", f"all VMs are idle{location}")
    assert distjob(config, "ls", "--orphans") == (0, "", f"no async job needs an owner{location}")
    backup = holder("orphan")
    keep(jobs.begin("other\x1b[31m", "modify"))
    code, out, _ = distjob(config, "ls")
    assert code == 0
    [other, vm] = rows(out)
    assert (other["vm"], other["job"]) == ("other\\x1b[31m", "modify")
    assert (vm["vm"], vm["job"], vm["token"]) == ("vm", "async backup", str(backup.token))
    assert (vm["phase"], vm["progress"]) == ("copying", "3/12 GiB, 25%")
    assert (vm["session"], vm["left"], vm["on_owner_loss"]) == ("alive", "-", "orphan")
    assert vm["pid"] == str(backup.process.pid)
    listed = json.loads(distjob(config, "ls", "--json")[1])["vms"]
    assert [item["vm"] for item in listed] == ["other\x1b[31m", "vm"]


@on_store("redis")
def test_ls_watch_prints_json_lines_until_sigint(config: Path, holder: Any) -> None:
    modify = holder("modify")
    args = [COMMAND, "ls", "--watch", "0.1", "--json", "--config", str(config)]
    with started(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as ls:
        assert ls.stdout
        assert ls.stderr
        first = json.loads(ls.stdout.readline())
        # Two holders: the modify job, and the agent job that was begun with it.
        assert [(item["vm"], len(item["holders"])) for item in first["vms"]] == [("vm", 2)]
        modify.call("end")
        modify.expect("end")
        while json.loads(ls.stdout.readline())["vms"]:
            pass
        ls.send_signal(signal.SIGINT)
        assert ls.wait(TIMEOUT) == 0
        assert ls.stderr.read() == ""


# -- abort ----------------------------------------------------------------------------------------


@on_store("zookeeper")
@pytest.mark.third_tier
def test_abort_reaches_the_owner_at_once(config: Path, holder: Any, jobs: Client) -> None:
    owner = holder("release")
    code, out, _ = distjob(config, "abort", "vm", "--reason", "disk full")
    assert (code, owner.expect("abort")["reason"]) == (0, "disk full")
    assert f"async backup (token {owner.token})" in out
    assert "was asked to abort\n" in out
    backup = jobs.status("vm").long
    assert backup
    assert backup.abort
    assert "by " in rows(distjob(config, "status", "vm")[1])[0]["abort"]
    assert "was already asked to abort" in distjob(config, "abort", "vm")[1]
    owner.call("end")
    owner.expect("end")
    code, _, err = distjob(config, "abort", "vm")
    assert (code, err) == (1, "distjob: VM 'vm': there is no async job to abort\n")


# -- evict ----------------------------------------------------------------------------------------


@on_store("redis")
def test_evict_grants_the_job_to_the_next_waiter(config: Path, holder: Any, jobs: Client) -> None:
    old = holder("modify")
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(jobs.begin, "vm", "modify", wait=TIMEOUT)
        until(lambda: jobs.status("vm").waiters)
        code, out, err = distjob(config, "evict", "vm", "--slot", "sync")
        assert code == 2
        assert "--yes" in err
        assert f"token {old.token}" in out
        assert jobs.status("vm").waiters, "nothing was evicted"

        code, out, err = distjob(config, "-v", "evict", "vm", "--slot", "sync", "--yes")
        new = call.result(TIMEOUT)
    assert code == 0
    assert f"pid {old.process.pid}" in out
    assert "evicted: modify + agent modify of" in out
    assert out.count("evicted: ") == 1, "the waiter must not be evicted"
    fragments = (f"token {old.token}", f"pid {old.process.pid}", "'vm'", "by force")
    assert all(fragment in err for fragment in fragments), "the log's warning"
    old.expect("lost")
    old.call("end")
    refused = old.expect("error")
    assert refused["kind"] == "LeaseLost"
    assert "by force" in refused["message"]
    assert new.token > old.token
    new.check()
    assert [job.token for job in jobs.status("vm").holders] == [new.token]
    new.end()


@on_store("etcd")
def test_evict_stops_a_command_that_runs_under_the_job(config: Path, jobs: Client) -> None:
    args = [COMMAND, "run", "vm", "--job", "modify", "--config", str(config), "--", "sleep", "60"]
    with started(args, stderr=subprocess.PIPE, text=True) as run:
        assert run.stderr
        until(lambda: _command_started(run.pid))
        assert distjob(config, "evict", "vm", "--all", "--yes")[0] == 0
        with jobs.begin("vm", "modify") as lease:
            code, err = run.wait(TIMEOUT), run.stderr.read()
            lease.check()
    assert code == 70
    assert "is lost: stopping the command" in err
    assert "by force" in err


@on_store("sqlite")
def test_evict_asks_for_confirmation_on_a_terminal(config: Path, holder: Any, jobs: Client) -> None:
    holder("release")
    backup = jobs.status("vm").long
    assert backup
    for answer, code in (("n\n", 1), ("y\n", 0)):
        master, slave = pty.openpty()
        os.write(master, answer.encode())
        result = distjob(config, "evict", "vm", "--ticket", backup.ticket, stdin=slave)
        os.close(slave)
        os.close(master)
        assert result[0] == code, result
        assert ("nothing was evicted" in result[2]) == (code == 1)
        assert jobs.status("vm").idle == (code == 0)
    code, _, err = distjob(config, "evict", "vm", "--all", "--yes")
    assert (code, err) == (1, "distjob: VM 'vm': there is nothing to evict: the VM is idle\n")


# -- adopt and discard ----------------------------------------------------------------------------

PRINT_VARIABLES = (
    "echo $DISTJOB_TOKEN $DISTJOB_FENCE $DISTJOB_PHASE $DISTJOB_PROGRESS $DISTJOB_ABORT; exit "
)


@on_store("redis")
def test_adopt_runs_a_command_as_the_owner(config: Path, holder: Any, jobs: Client) -> None:
    old = holder("release")
    code, _, err = distjob(config, "adopt", "vm", "backup", "--", "true")
    assert code == 1
    assert "its owner is alive" in err
    old.call("detach")
    old.expect("detach")
    assert [row["left"] for row in rows(distjob(config, "ls", "--orphans")[1])] == ["detached"]

    tokens = [old.token]
    for exit_code, message in ((3, "is detached again: the command exited with 3"), (0, "")):
        code, out, err = distjob(
            config, "adopt", "vm", "backup", "--", "sh", "-c", f"{PRINT_VARIABLES} {exit_code}"
        )
        assert code == exit_code
        token, fence, *rest = out.split()
        # The phase and progress that the previous owner had set.
        assert rest == ["copying", "3"]
        assert Fence.parse(fence) == Fence((Slot.ASYNC,), *[int(token)] * 3, "vm", "vm")
        tokens.append(int(token))
        assert message in err
        assert jobs.status("vm").idle == (exit_code == 0)
    assert tokens == sorted(set(tokens))


@on_store("sqlite")
def test_sigterm_to_adopt_detaches_the_job_again(config: Path, holder: Any, jobs: Client) -> None:
    old = holder("release")
    old.call("detach")
    old.expect("detach")
    args = [COMMAND, "adopt", "vm", "backup", "--config", str(config), "--", "sleep", "60"]
    with started(args, stderr=subprocess.PIPE, text=True) as adopt:
        assert adopt.stderr
        until(lambda: (backup := jobs.status("vm").long) and backup.alive)
        until(lambda: _command_started(adopt.pid))
        adopt.send_signal(signal.SIGTERM)
        code, err = adopt.wait(TIMEOUT), adopt.stderr.read()
    assert code == 143
    assert "is detached again" in err
    backup = jobs.status("vm").long
    assert backup
    assert backup.left == "detached"
    code, out, _ = distjob(config, "discard", "vm")
    assert code == 0
    assert out.startswith("VM 'vm': discarded: async backup")
    assert jobs.status("vm").idle


def _command_started(pid: int) -> bool:
    """Return whether ``distjob run`` has two grandchildren: the witness and the command."""
    parents = {}
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit():
            with suppress(OSError):
                stat = (folder / "stat").read_text().rpartition(")")[2].split()
                parents[int(folder.name)] = int(stat[1])
    return sum(parents.get(parent) == pid for parent in parents.values()) == 2


@on_store("zookeeper")
def test_hold_outlives_its_process_and_its_session(config: Path, jobs: Client) -> None:
    _set_ttl(config, 2.0)
    code, out, _ = distjob(config, "hold", "vm", "--reason", "new disk", "--until", "1h")
    assert (code, out.startswith("VM 'vm' is on hold: \"new disk; until ")) == (0, True)
    _set_ttl(config, TTL)
    code, _, err = distjob(config, "run", "vm", "--job", "modify", "--wait", "6s", "--", "true")
    assert code == 75
    assert "new disk" in err
    assert distjob(config, "run", "vm", "--job", "query", "--", "true")[0] == 0
    assert [row["vm"] for row in rows(distjob(config, "ls", "--held")[1])] == ["vm"]
    assert distjob(config, "discard", "vm")[0] == 0
    assert distjob(config, "run", "vm", "--job", "modify", "--wait", "0", "--", "true")[0] == 0


@on_store("etcd")
def test_discard_ends_a_job_only_after_its_owner_died(
    config: Path, holder: Any, jobs: Client
) -> None:
    _set_ttl(config, 2.0)
    owner = holder("orphan")
    code, _, err = distjob(config, "discard", "vm")
    assert code == 1
    assert "its owner is alive" in err
    owner.process.kill()
    until(jobs.orphans)
    [row] = rows(distjob(config, "ls", "--orphans")[1])
    assert (row["left"], row["phase"], row["session"]) == ("orphaned", "copying", "-")
    code, out, err = distjob(config, "discard", "vm")
    assert code == 0
    assert re.search(
        rf"discarded: async backup of .*pid {owner.process.pid}.*token {owner.token}", out
    )
    [advice] = err.splitlines()  # the discarded job is reported only on stdout
    assert advice.endswith("If you have not checked the VM, check it now")
    assert jobs.list() == []
