"""A harness that runs `distjob run` in subprocesses, on an SQLite store with a short TTL.

`HEARTBEAT_SCRIPT` is a command that logs a timestamp, on distjob's deadline clock, every few
milliseconds. Its log shows for how long the command was running.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

from distjob._util import clock
from distjob.sync.client import Client, connect

TTL = 4.0
TIMEOUT = 60.0
"""The timeout in seconds for steps that normally take about a second; generous for busy machines.
"""
DISTJOB = (sys.executable, "-c", "from distjob.cli import main; main()")

HEARTBEAT_SCRIPT = """
import os, signal, sys, time
log, seconds, *modes = sys.argv[1:]
if "daemon" in modes:  # detach from the process group, the session and the parent
    if os.fork():
        time.sleep(float(seconds))
        sys.exit()
    os.setsid()
    if os.fork():
        os._exit(0)
if "ignore-sigterm" in modes:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
CLOCK_BOOTTIME = 7  # some builds of Python lack the name
now = lambda: time.clock_gettime(CLOCK_BOOTTIME)
file = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
until = now() + float(seconds)
while now() < until:
    os.write(file, b"%d %r\\n" % (os.getpid(), now()))
    time.sleep(0.004)
os.write(file, b"%d %r\\n" % (os.getpid(), now()))
"""


class RunHarness:
    """Provides a store, starts `distjob run` processes on it, and kills them on `close`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.database = folder / "store" / "jobs.db"
        self.database.parent.mkdir()
        self.config = folder / "distjob.json"  # JSON is YAML
        section = {"path": str(self.database)}
        settings = {"sqlite": section, "session": {"ttl": TTL}, "job": {"wait": TIMEOUT}}
        self.config.write_text(json.dumps(settings))
        self.pause = threading.Event()
        self.running: list[subprocess.Popen[str]] = []

    def client(self) -> Client:
        return connect(self.config)

    def run(
        self,
        *command: str,
        options: tuple[str, ...] = ("--job", "modify"),
        stdin: int | None = None,
        wrapper: tuple[str, ...] = (),
    ) -> subprocess.Popen[str]:
        """Start ``distjob run vm OPTIONS -- COMMAND``, prefixed with the command ``wrapper``."""
        distjob_run = [*DISTJOB, "run", "vm", *options, "--config", str(self.config), "--"]
        process = subprocess.Popen(
            [*wrapper, *distjob_run, *command],
            stdin=subprocess.DEVNULL if stdin is None else stdin,
            stdout=subprocess.PIPE if stdin in (None, subprocess.PIPE) else stdin,
            stderr=subprocess.PIPE if stdin in (None, subprocess.PIPE) else stdin,
            text=True,
            process_group=None if wrapper else 0,
        )
        self.running.append(process)
        return process

    def heartbeats(self, name: str = "beats") -> list[tuple[int, float]]:
        """Return the (pid, timestamp) pairs from a heartbeat log."""
        path = self.folder / name
        lines = path.read_text().splitlines() if path.exists() else []
        return [(int(pid), float(timestamp)) for pid, timestamp in map(str.split, lines)]

    def start_heartbeat(
        self, seconds: float, *modes: str, name: str = "beats"
    ) -> subprocess.Popen[str]:
        """Start `distjob run` with the heartbeat command, and wait until the command is running."""
        process = self.run(*self.heartbeat_command(seconds, *modes, name=name))
        self.until(lambda: len(self.heartbeats(name)) > 2)
        return process

    def heartbeat_command(
        self, seconds: float, *modes: str, name: str = "beats"
    ) -> tuple[str, ...]:
        """Return a command that logs heartbeats for ``seconds``.

        ``modes`` can contain "daemon" and "ignore-sigterm".
        """
        log = str(self.folder / name)
        return (sys.executable, "-I", "-S", "-c", HEARTBEAT_SCRIPT, log, str(seconds), *modes)

    def until(self, condition: object, seconds: float = TIMEOUT) -> None:
        assert callable(condition)
        deadline = clock.monotonic() + seconds
        while not condition():
            assert clock.monotonic() < deadline, [p.stderr.read() for p in self.running if p.stderr]
            self.pause.wait(0.005)

    def take_over_job(self, name: str = "beats") -> float:
        """Begin the job as another controller, and return the time of the grant.

        Asserts that the command logged no heartbeat after the grant.
        """
        with self.client() as other, other.begin("vm", "modify", wait=TIMEOUT):
            granted = clock.monotonic()
            self.pause.wait(0.1)
        last = max(timestamp for _, timestamp in self.heartbeats(name))
        assert last < granted, f"the command lived {last - granted:.3f} s too long"
        return granted

    def close(self) -> None:
        for process in self.running:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGCONT)
                process.kill()
            process.communicate(timeout=10)


def wait_for_exit(process: subprocess.Popen[str], seconds: float = TIMEOUT) -> tuple[int, str, str]:
    """Wait for the process to exit, and return its exit code, stdout and stderr."""
    out, err = process.communicate(timeout=seconds)
    return process.returncode, out, err
