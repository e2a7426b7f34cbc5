"""Record when the CPUs of each QEMU process run, without asking libvirt or distjob.

Each guest gets a second QMP monitor, which connects to the observer when the process starts. QEMU
stamps its RESUME, STOP and SHUTDOWN events itself, so a slow observer neither invents an overlap
nor misses a short one. A process that waits for an incoming migration is not running.
"""

from __future__ import annotations

import json
import math
import socket
import struct
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations, pairwise, permutations, product
from pathlib import Path
from typing import Any, BinaryIO

from distjob._util import clock

POLL_INTERVAL = 0.2
"""Seconds between status queries. They bound the run of a process that ends without an event."""


@dataclass
class Run:
    """A period, in wall-clock time, during which a process has certainly run."""

    start: float
    end: float = -math.inf


@dataclass
class Process:
    """One QEMU process. ``host`` is the name of the host whose daemon has started it."""

    pid: int
    guest: str
    host: str
    seen: float = field(default_factory=clock.wall)
    """When the observer first saw the process."""
    runs: list[Run] = field(default_factory=list)
    events: list[tuple[float, str]] = field(default_factory=list)
    """The time and name of each event. A MIGRATION event is named by its status."""
    running: bool = False
    alive: bool = True
    must_quit: bool = False
    """Set this to end the process."""

    def note_running(self, since: float, until: float) -> None:
        if not self.running:
            self.runs.append(Run(since))
            self.running = True
        self.runs[-1].end = max(self.runs[-1].end, until)

    def note_event(self, event: str, time: float) -> None:
        self.events.append((time, event))
        if event == "RESUME":
            self.note_running(time, time)
        elif event in ("STOP", "SHUTDOWN") and self.running:
            self.runs[-1].end, self.running = time, False


class Observer:
    """Listens on the socket ``path``. ``hosts`` has the folder of each host's daemon, by name."""

    def __init__(self, path: Path, hosts: dict[str, Path]) -> None:
        self.processes: list[Process] = []
        self.qemu_arguments = (
            *("-chardev", f"socket,id=observer,path={path}"),
            *("-mon", "chardev=observer,mode=control"),
        )
        self._hosts = hosts
        self._closed = False
        self._listener = socket.create_server(str(path), family=socket.AF_UNIX)
        path.chmod(0o666)
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def running(self, guest: str) -> list[str]:
        """Return the hosts on which ``guest`` runs. The answer may lag."""
        return sorted(each.host for each in self.processes if each.guest == guest and each.running)

    def copies(self, guest: str) -> list[Process]:
        """Return the processes of ``guest`` that exist. The answer may lag."""
        return [each for each in self.processes if each.guest == guest and each.alive]

    def longest_pause(self, guest: str, since: float) -> float:
        """Return the seconds of the longest gap between two runs of ``guest`` after ``since``."""
        runs = [run for each in self.processes if each.guest == guest for run in each.runs]
        pairs = pairwise(sorted(runs, key=lambda run: run.start))
        return max([0.0, *(second.start - max(first.end, since) for first, second in pairs)])

    def second_copies(self) -> list[str]:
        """Describe each period in which two processes of one guest have run."""
        return [
            f"{one.guest} ran on {one.host} (pid {one.pid}) and on {other.host} (pid {other.pid})"
            f" for {seconds:.3f} s"
            for one, other in combinations(self.processes, 2)
            if one.guest == other.guest
            for first, second in product(one.runs, other.runs)
            if (seconds := min(first.end, second.end) - max(first.start, second.start)) > 0
        ]

    def outdated_runs(self) -> list[str]:
        """Describe each process that has run although another was resumed after it had started."""
        return [
            f"{one.guest} ran on {one.host} (pid {one.pid}) after it was resumed on {other.host}"
            for one, other in permutations(self.processes, 2)
            if one.guest == other.guest
            and one.runs
            and any(one.seen < run.start < one.runs[-1].start for run in other.runs)
        ]

    def close(self) -> None:
        """Stop listening, and end the processes that remain."""
        self._closed = True
        self._listener.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):  # the observer is closed
            while True:
                monitor, _ = self._listener.accept()
                thread = threading.Thread(target=self._watch, args=(monitor,), daemon=True)
                thread.start()
                self._threads.append(thread)

    def _watch(self, monitor: socket.socket) -> None:
        with monitor, monitor.makefile("rb") as lines, suppress(OSError, EOFError):
            process = self._identify(monitor)
            self.processes.append(process)
            execute = partial(_execute, process, monitor, lines)
            try:
                execute("qmp_capabilities")
                while not (self._closed or process.must_quit):
                    asked = clock.wall()
                    if execute("query-status")["running"]:
                        process.note_running(since=clock.wall(), until=asked)
                    else:
                        process.running = False
                    threading.Event().wait(POLL_INTERVAL)
                execute("quit")
            finally:
                process.running = process.alive = False

    def _identify(self, monitor: socket.socket) -> Process:
        """Return the process at the other end. Raises EOFError if it has exited."""
        [pid] = struct.unpack("i", monitor.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4))
        command = Path(f"/proc/{pid}/cmdline").read_text()
        if not command:
            raise EOFError
        guest = command.partition("\0-name\0guest=")[2].partition(",")[0]
        [host] = (name for name, folder in self._hosts.items() if str(folder) in command)
        return Process(pid, guest, host)


def _execute(process: Process, monitor: socket.socket, lines: BinaryIO, command: str) -> Any:
    """Run a QMP command, and note the events before its reply. Raises EOFError after an exit."""
    with suppress(BrokenPipeError):  # the last events of the process are still unread
        monitor.sendall(json.dumps({"execute": command}).encode())
    while (line := lines.readline()).endswith(b"\n"):
        message = json.loads(line)
        if stamp := message.get("timestamp"):
            if (event := message["event"]) == "MIGRATION":
                event = message["data"]["status"]
            process.note_event(event, stamp["seconds"] + stamp["microseconds"] / 1e6)
        elif "QMP" not in message:
            return message["return"]
    raise EOFError
