"""Repeat a function in the background while a blocking call is slow.

Nearly all calls return before their function is due. So a call only adds an entry to a set, and one
timer thread, which ends when the set is empty, starts a thread for each function that is due.
"""

from __future__ import annotations

import _thread
import os
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from math import inf

from distjob._util import clock
from distjob.libvirt._process.asyncio_events import allow_threads

DELAY = 0.2
"""Seconds before the first run, and between the timer's checks."""
INTERVAL = 0.8
"""Seconds between two runs. A daemon with keep-alive allows at least 2 s of silence."""


class _Timer:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.entries: dict[object, tuple[Hashable, float, Callable[[], object]]] = {}
        """The key, the time of the first run and the function of each slow call."""
        self._not_before: dict[Hashable, float] = {}
        """When the function of each key may run again. An entry is removed at that time."""
        self._running = threading.Lock()

    def start(self) -> None:
        if not self._running.locked():
            with suppress(RuntimeError):  # at the limit of threads, the next call tries again
                _thread.start_new_thread(self._run, ())

    def _run(self) -> None:
        # The entries are read again after the release, because `start` may just have seen the lock.
        while (running := self._running).acquire(blocking=False):
            try:
                time.sleep(DELAY)
                self._start_due(clock.monotonic())
            finally:
                running.release()  # a greenlet survives a fork, which replaces the lock
            if not self.entries:
                return

    def _start_due(self, now: float) -> None:
        for key, due in self._not_before.copy().items():
            if due <= now:
                del self._not_before[key]
        for key, first, function in self.entries.copy().values():
            if first <= now and key not in self._not_before:
                self._not_before[key] = inf
                thread = threading.Thread(
                    target=self._call, args=(key, function), name="distjob-libvirt", daemon=True
                )
                try:
                    thread.start()
                except RuntimeError:  # at the limit of threads, the next check tries again
                    del self._not_before[key]

    def _call(self, key: Hashable, function: Callable[[], object]) -> None:
        try:
            allow_threads()
            function()
        finally:
            self._not_before[key] = clock.monotonic() + INTERVAL


_timer = _Timer()
os.register_at_fork(after_in_child=_timer.reset)


@contextmanager
def repeating(key: Hashable, function: Callable[[], object]) -> Iterator[None]:
    """Call ``function`` regularly until the exit, which does not wait for a run in progress.

    Functions with the same ``key`` do the same work, so only one of them runs in each interval.
    """
    entry = object()
    try:
        _timer.entries[entry] = (key, clock.monotonic() + DELAY, function)
        _timer.start()
        yield
    finally:
        _timer.entries.pop(entry, None)
