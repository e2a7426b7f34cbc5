"""Test how, and in which order, an outage of the store is reported while a client holds a job.

The sources are hooks, logs, metrics, `/readyz`, the status page and `distjob ls --watch`. With
``-s``, the test prints each report with the seconds since the store was killed.
"""

from __future__ import annotations

import logging
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from selenium.webdriver.common.by import By

from distjob import connect
from distjob._util import clock
from distjob.hooks import Event, Lost, RenewalFailed, SessionLost, SessionOpened
from distjob.hooks.logs import LogHook
from support.fixtures.serve import ServeProcess, run_serve
from support.fixtures.telemetry import Samples
from support.plugins.processes import end
from support.wait import until

pytestmark = pytest.mark.xdist_group("browser")
TTL = 6.0
LS_WATCH = (sys.executable, "-c", "from distjob.cli import main; main()", "ls", "--watch")


class Journal:
    """The messages of each source, with times relative to `origin`, when the store was killed."""

    def __init__(self) -> None:
        self.origin = clock.monotonic()
        self.lines: list[tuple[float, str, str]] = []
        self._last_message: dict[str, str] = {}

    def add(self, source: str, message: str) -> None:
        if message and self._last_message.get(source) != message:  # skip repetitions
            self._last_message[source] = message
            self.lines.append((clock.monotonic(), source, message))

    def first_time(self, source: str, pattern: str) -> float:
        """Return the time of the source's first message that matches the pattern."""
        return next(
            timestamp - self.origin
            for timestamp, entry_source, message in self.lines
            if entry_source == source and re.search(pattern, message)
        )

    def has(self, source: str, pattern: str) -> bool:
        return any(
            entry_source == source and re.search(pattern, message)
            for _, entry_source, message in self.lines
        )

    def __str__(self) -> str:
        return "\n".join(
            f"{timestamp - self.origin:6.2f} s  {entry_source:8} {message}"
            for timestamp, entry_source, message in self.lines
        )


class _JournalHandler(logging.Handler):
    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self.journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            self.journal.add("log", f"{record.levelname} {record.getMessage()}")


def _start_reader(stream: Any, on_line: Callable[[str], None]) -> threading.Thread:
    def read() -> None:
        for line in stream:
            on_line(line.strip())

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    return reader


def _poll_sources(journal: Journal, samples: Samples, server: ServeProcess, browser: Any) -> None:
    """Add the current output of `/readyz`, the status page and the metrics to the journal."""
    ready = server.request("/readyz")
    trouble = ready.json["store"]["trouble"]
    journal.add("readyz", f"{ready.status} {trouble}".strip())
    journal.add("page", browser.find_element(By.ID, "trouble").text)
    names = ("session_up", "renewals_failed_total", "held")
    values = [samples(name, **({"type": "modify"} if name == "held" else {})) for name in names]
    lost = samples("lost_total", type="modify", how="session")
    journal.add(
        "metrics",
        f"up {values[0]:g}, failed renewals {values[1]:g}, held {values[2]:g}, lost {lost:g}",
    )


def test_store_outage_reports_failed_renewals_before_the_lost_lease(
    redis_server: Any, fresh_namespace: str, tmp_path: Path, samples: Samples, browser: Any
) -> None:
    settings = {
        "namespace": fresh_namespace,
        "session": {"ttl": TTL},
        "redis": {"url": redis_server.url, "timeout": 1.0},
        "disposable": True,
    }
    journal = Journal()
    handler, log = _JournalHandler(journal), logging.getLogger("distjob")

    def hook(event: Event) -> None:
        if isinstance(event, RenewalFailed | Lost | SessionLost | SessionOpened):
            journal.add("hook", type(event).__name__)

    log.addHandler(handler)
    config = tmp_path / "distjob.yaml"
    with (
        run_serve(settings, tmp_path) as server,
        connect(settings, hooks=[hook, LogHook(), samples.metrics]) as jobs,
    ):
        config.write_text((tmp_path / "serve.json").read_text())
        ls_process = subprocess.Popen(
            [*LS_WATCH, "--config", str(config)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=os.environ | {"PYTHONUNBUFFERED": "1"},
        )
        reader = _start_reader(ls_process.stdout, partial(journal.add, "ls"))
        browser.get(server.url)
        try:
            lease = jobs.begin("vm-1", "modify")
            poll = partial(_poll_sources, journal, samples, server, browser)
            until(lambda: "vm-1" in browser.find_element(By.ID, "vms").text)
            until(lambda: journal.has("ls", "vm-1"))
            poll()
            journal.origin = clock.monotonic()
            redis_server.kill()
            try:
                # `poll` returns None; it only records the sources during the wait.
                until(lambda: poll() or samples("session_up") == 0)
                assert lease.lost
                until(lambda: journal.has("ls", "Redis"))
                until(lambda: journal.has("page", "has not answered"))
                poll()
            finally:
                redis_server.start()
            until(
                lambda: (
                    poll() or (server.request("/readyz").status == 200 and samples("session_up"))
                )
            )
            until(lambda: not browser.find_element(By.ID, "trouble").is_displayed())
        finally:
            ls_process.send_signal(signal.SIGINT)
            end(ls_process)
            reader.join(20)
            log.removeHandler(handler)
            print(f"\n{journal}")

    assert journal.first_time("hook", "RenewalFailed") < journal.first_time("hook", "^Lost")
    assert journal.first_time("log", "could not be renewed") < journal.first_time(
        "log", "is lost after"
    )
    assert journal.first_time("metrics", "up 1, failed renewals [1-9]") < journal.first_time(
        "metrics", "up 0"
    )
    assert journal.has("metrics", "up 0, .* held 0, lost 1")
    assert journal.has("readyz", "^503 .")
    assert not journal.has("ls", "its jobs are lost"), "`ls` holds no jobs"
    assert journal.first_time("hook", "SessionOpened") < 0, (
        "the first session opens before the kill"
    )
    assert (
        sum(
            entry_source == "hook" and message == "SessionOpened"
            for _, entry_source, message in journal.lines
        )
        == 2
    )
