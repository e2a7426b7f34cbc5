"""Start and stop the demo's controller processes, collect their events, and print the timeline."""

from __future__ import annotations

import json
import os
import re
import selectors
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Console
from rich.text import Text

from distjob._util import clock
from distjob.cli.output import printable

STEP_TIMEOUT = 15.0
"""The timeout for each step of the demo, in seconds."""
_FILE_LOCKS = Path("/proc/locks")
_COLORS = {"ctl-a": "cyan", "ctl-b": "magenta", "ctl-c": "yellow", "demo": "bold"}


class Event(NamedTuple):
    """An event that a controller process reported."""

    controller: str
    name: str
    # The time of the event: `clock.monotonic` in the controller process, in seconds.
    at: float
    data: dict[str, Any]

    @property
    def token(self) -> int:
        # The number of the job's grant, or 0 if the event is not about a granted job.
        return int(self.data.get("token", 0))


class StepFailed(Exception):
    """A step of the demo did not happen in time, or a controller failed."""


def freeze(process: subprocess.Popen[str]) -> None:
    """Stop a child with SIGSTOP, at a moment when it has no file locked for writing.

    A process that stops during a write to an SQLite file blocks all other users of the file.
    """
    deadline, pause = clock.monotonic() + STEP_TIMEOUT, threading.Event()
    while clock.monotonic() < deadline:
        process.send_signal(signal.SIGSTOP)
        if not _stops_with_write_lock(process):
            return
        process.send_signal(signal.SIGCONT)
        pause.wait(0.01)
    raise StepFailed(f"process {process.pid} kept a file locked for {STEP_TIMEOUT:g} s")


def _stops_with_write_lock(process: subprocess.Popen[str]) -> bool:
    if process.returncode is not None:
        raise StepFailed(f"process {process.pid} has exited")
    if not _FILE_LOCKS.exists():  # Only Linux has this list, and only Linux has the SQLite store.
        return False
    # Until all threads have stopped, one of them can still take a lock.
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    return re.search(rf"WRITE +{process.pid} ", _FILE_LOCKS.read_text()) is not None


class ControllerProcess:
    """The parent's handle for one controller process."""

    def __init__(self, name: str, process: subprocess.Popen[str]) -> None:
        self.name = name
        self.process = process

    def send_command(self, command: str, **kwargs: object) -> None:
        """Send a command without waiting for the result."""
        if self.process.stdin is None:
            raise StepFailed(f"{self.name} has no stdin")
        try:
            self.process.stdin.write(json.dumps({"do": command, **kwargs}) + "\n")
            self.process.stdin.flush()
        except BrokenPipeError as error:
            raise StepFailed(f"{self.name} has exited") from error

    def send_signal(self, signum: signal.Signals) -> None:
        self.process.send_signal(signum)

    def end(self) -> None:
        """Stop the process: close its stdin, then escalate to SIGTERM and SIGKILL."""
        with suppress(OSError):
            self.send_signal(signal.SIGCONT)
        if self.process.stdin:
            with suppress(OSError):
                self.process.stdin.close()
        for seconds, signum in ((1, signal.SIGTERM), (3, signal.SIGKILL)):
            try:
                self.process.wait(seconds)
                break
            except subprocess.TimeoutExpired:
                self.send_signal(signum)
        self.process.wait()
        if self.process.stdout:
            self.process.stdout.close()


class ControllerGroup:
    """The controller processes of the demo, and the timeline of their events."""

    def __init__(self, config: str | Path, ttl: float, vm: str, folder: Path) -> None:
        self._config = config
        self._ttl = ttl
        self._vm = vm
        self._folder = folder
        self._selector = selectors.DefaultSelector()
        self._controllers: list[ControllerProcess] = []
        self._console = Console(highlight=False, soft_wrap=True)
        self._started = clock.monotonic()
        self.events: list[Event] = []

    def start(self, name: str) -> ControllerProcess:
        """Start a controller process. It emits ``ready`` once it has a session."""
        args = [str(self._config), repr(self._ttl), name, self._vm, str(self._folder)]
        process = subprocess.Popen(  # noqa: S603  distjob's own module
            [sys.executable, "-P", "-m", "distjob.cli.demo.controller", *args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            process_group=0,  # Ctrl-C must reach only the parent process
        )
        controller = ControllerProcess(name, process)
        self._controllers.append(controller)
        if process.stdout:
            self._selector.register(process.stdout, selectors.EVENT_READ, (controller, bytearray()))
        return controller

    def wait(self, description: str, matches: Callable[[Event], bool], *, after: int = 0) -> Event:
        """Return the first event from index ``after`` on for which ``matches`` is true.

        Raises:
            StepFailed: No such event arrived within `STEP_TIMEOUT`.
        """
        deadline, seen = clock.monotonic() + STEP_TIMEOUT, after
        while True:
            for event in self.events[seen:]:
                if matches(event):
                    return event
            seen = len(self.events)
            remaining = deadline - clock.monotonic()
            ready = self._selector.select(max(0.0, remaining))
            if remaining <= 0 or not ready:
                raise StepFailed(f"timed out after {STEP_TIMEOUT:g} s waiting for {description}")
            for key, _ in ready:
                controller, buffer = key.data
                data = os.read(key.fd, 65536)
                if not data:
                    self._selector.unregister(key.fileobj)
                buffer += data
                *lines, rest = bytes(buffer).split(b"\n")
                buffer[:] = rest
                for line in lines:
                    self._record_event(controller.name, json.loads(line))

    def expect(self, controller: ControllerProcess, *names: str, after: int = 0) -> Event:
        """Return the controller's first event from index ``after`` on with one of these names.

        Raises:
            StepFailed: The wait timed out, or a command was unexpectedly refused.
        """

        def matches(event: Event) -> bool:
            if event.controller != controller.name:
                return False
            if event.name == "refused" and "refused" not in names:
                raise StepFailed(f"{controller.name} was refused: {event.data['message']}")
            return event.name in names

        return self.wait(f"{controller.name}: {' or '.join(names)}", matches, after=after)

    def call(
        self, controller: ControllerProcess, command: str, *names: str, **kwargs: object
    ) -> Event:
        """Send a command, and wait for the controller's next event with one of these names."""
        after = len(self.events)
        controller.send_command(command, **kwargs)
        return self.expect(controller, *names, after=after)

    def print_message(self, text: str) -> None:
        """Add a line from the demo itself to the timeline."""
        self._print_line(clock.monotonic(), "demo", text)

    def print_title(self, text: str) -> None:
        self._console.print()
        self._console.print(Text(text, "bold"))

    def print_check(self, text: str, *, passed: bool) -> None:
        """Print the result of a check."""
        mark = Text("ok      ", "green") if passed else Text("FAILED  ", "bold red")
        self._console.print(mark + wrap_after(mark, text, self._console))

    def close(self) -> None:
        for controller in self._controllers:  # let all exit in parallel before waiting for each
            if controller.process.stdin:
                with suppress(OSError):
                    controller.send_signal(signal.SIGCONT)
                    controller.process.stdin.close()
        for controller in self._controllers:
            controller.end()
        self._selector.close()

    def _record_event(self, controller: str, data: dict[str, Any]) -> None:
        event = Event(controller, data.pop("event"), data.pop("at"), data)
        self.events.append(event)
        self._print_line(event.at, controller, _describe_event(event))

    def _print_line(self, at: float, controller: str, text: str) -> None:
        prefix = Text(f"{at - self._started:7.2f} s  ", "dim") + Text(
            f"{controller:<7}", _COLORS[controller]
        )
        self._console.print(prefix + wrap_after(prefix, text, self._console))


def wrap_after(prefix: Text, text: str, console: Console) -> Text:
    """Format ``text`` to follow ``prefix``; on a terminal, wrap it with a hanging indent."""
    escaped = Text(printable(text))
    if not console.is_terminal:
        return escaped
    width = max(20, console.width - len(prefix))
    return Text("\n" + " " * len(prefix)).join(escaped.wrap(console, width))


@contextmanager
def controller_group(
    config: str | Path, ttl: float, vm: str, folder: Path
) -> Iterator[ControllerGroup]:
    """Yield a `ControllerGroup`, and stop all its processes on exit."""
    group = ControllerGroup(config, ttl, vm, folder)
    try:
        yield group
    finally:
        group.close()


def _describe_event(event: Event) -> str:
    data = event.data
    match event.name:
        case "ready":
            return f"is connected, pid {data['pid']}"
        case "waits":
            return f"requests {data['job']}, waits for {', '.join(data['for']) or 'its turn'}"
        case "begun":
            return f"holds {data['job']}, token {data['token']}"
        case "wrote":
            return f"writes {data['text']!r} with token {data['token']}"
        case "ends":
            return f"ends {data['job']}, token {data['token']}"
        case "allows":
            return f"now allows {', '.join(data['jobs'])}"
        case "checked":
            state = "lost" if data["lost"] else "held"
            return f"sees that its lease, token {data['token']}, is {state}"
        case _:
            return f"is refused: {data['error']}: {data['message']}"
