"""Run ``distjob libvirt sync`` on a host, as its systemd timer does, whatever else goes on."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Callable
from random import Random

from distjob.cli.output import EX_TEMPFAIL
from support.fixtures.hosts import HookedHost

SHORTEST, LONGEST = 1.0, 90.0
"""Seconds between two runs."""


class SyncTimer:
    """Runs the host's own command, which may be that of a release, until `close`."""

    def __init__(self, host: HookedHost, rng: Random, log: Callable[[str], None]) -> None:
        self.completed = 0
        """The number of runs that have reached the store and the daemon."""
        self.crashes: list[str] = []
        self._host, self._rng, self._log = host, rng, log
        self._due, self._closed = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._repeat, daemon=True)
        self._thread.start()

    def hurry(self) -> None:
        """Skip the wait for the next run."""
        self._due.set()

    def close(self) -> None:
        self._closed.set()
        self._due.set()
        self._thread.join()

    def _repeat(self) -> None:
        while not self._closed.is_set():
            self._due.wait(self._rng.uniform(0, LONGEST - SHORTEST))
            if not self._closed.is_set():
                self._sync()
            self._closed.wait(SHORTEST)
            self._due.clear()

    def _sync(self) -> None:
        host = self._host
        command = host.daemon.beside([str(host.command), "libvirt", "sync", "--connect", host.uri])
        result = subprocess.run(command, capture_output=True, text=True, check=False, cwd="/")
        text = f"sync on {host.name}: {result.returncode} {result.stdout}{result.stderr}"
        self._log(text)
        if result.returncode in (1, 2):  # an exception, or wrong usage
            self.crashes.append(text)
        self.completed += result.returncode != EX_TEMPFAIL
