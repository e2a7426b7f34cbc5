"""A folder, an SQLite store and the processes for one run of a recipe."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import distjob
from distjob.config import load, open_backend
from support.plugins.processes import started
from support.recipes import points
from support.sessions import LONG_TTL
from support.wait import until

TIMEOUT = 100


def _children_of(pid):
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            _state, parent, *_ = file.read_text().rpartition(")")[2].split()
            if int(parent) == pid:
                yield int(file.parent.name)


class Process:
    """A command of the recipe. Its output is in a file."""

    def __init__(self, popen, log):
        self.popen, self._log = popen, log
        self.pids = {popen.pid}
        """Its own id, and those of the descendants that were killed with it."""

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    @property
    def has_exited(self):
        return self.popen.poll() is not None

    def wait(self):
        """Return the exit code."""
        return self.popen.wait(TIMEOUT)

    def kill_all(self):
        """Kill the process and its descendants at one moment, as a power failure does."""
        family = [] if self.has_exited else [self.popen.pid]
        for pid in family:  # the list grows; a stopped process starts no further child
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
            family += _children_of(pid)
        for pid in reversed(family):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.pids.update(family)
        self.wait()


class Scene:
    """The working directory of a recipe, with ``distjob.yaml``. ``jobs`` is the test's client.

    ``variables`` is the environment of the commands. Rows put their cleanups on ``stack``.
    ``fixture`` returns a fixture of pytest by its name, for servers that outlive a scene.
    """

    def __init__(self, folder, stack, fixture):
        self.folder, self.stack, self.fixture, self.processes = folder, stack, fixture, []
        (folder / "bin").mkdir(parents=True)
        self.config = folder / "distjob.yaml"
        store = {"path": str(folder / "jobs.db"), "busy_timeout": 60}
        settings = {"sqlite": store, "session": {"ttl": LONG_TTL}, "history": True}
        self.config.write_text(json.dumps(settings))
        self.jobs = stack.enter_context(distjob.connect(self.config))
        self.variables = {
            "PATH": f"{folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(folder),
            "PYTHONUNBUFFERED": "1",
            "DISTJOB_CONFIG": str(self.config),
            "LIBVIRT_AUTOSTART": "0",
            "SCENE": str(folder),
            "STOP_AT": "",
        }
        shutil.copy(points.__file__, folder)
        self.write("bin/point", points.SCRIPT)

    def write(self, name, text):
        """Create an executable file. Those in bin/ are on the PATH."""
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o755)

    def start(self, line):
        """Start one shell command. The process is that of the command, and not a shell."""
        log = self.folder / f"output-{len(self.processes)}.log"
        log.write_text(f"$ {line}\n")
        with log.open("a") as output:
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            options |= {"cwd": self.folder, "env": os.environ | self.variables}
            command = ["sh", "-c", f"exec {line}"]
            popen = self.stack.enter_context(started(command, start_new_session=True, **options))
        self.processes.append(process := Process(popen, log))
        self.stack.callback(process.kill_all)
        return process

    def run(self, line):
        """Run a command that must succeed, and return its output."""
        process = self.start(line)
        assert process.wait() == 0, f"this command has failed: {line}"
        return process.output.partition("\n")[2]

    @property
    def points(self):
        """The names of the points that were reached, each once."""
        log = self.folder / "points.log"
        return list(dict.fromkeys(log.read_text().splitlines())) if log.exists() else []

    def await_point(self, process):
        """Wait until the recipe stands at the point ``STOP_AT``. Return False if it exits first."""
        reached = self.folder / "reached"
        until(lambda: reached.exists() or process.has_exited, TIMEOUT)
        return reached.exists()

    def go_on(self, *, fail=False):
        """Let the call at the point continue or fail. The recipe stops at no further point."""
        (self.folder / ("fail" if fail else "go")).touch()
        self.variables["STOP_AT"] = ""

    def expire_sessions_of(self, process):
        """End the sessions of a dead process, as the store does after the TTL."""
        busy = (*self.jobs.list(), *self.jobs.resources())
        jobs = [job for each in busy for job in (*each.holders, *each.waiters)]
        sessions = {job.session for job in jobs if job.alive and job.pid in process.pids}
        with closing(open_backend(load(self.config))) as store:
            for session in sessions:
                store.close_session(session)

    def transcript(self):
        return "".join(process.output for process in self.processes)


@contextmanager
def new_scene(folder, request):
    with ExitStack() as stack:
        yield Scene(folder, stack, request.getfixturevalue)
