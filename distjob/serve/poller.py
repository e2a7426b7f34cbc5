"""Poll the store with one client on behalf of all browsers.

The poller reads often while an event stream is open, and rarely otherwise. After each poll it
pauses for at least as long as the poll took, which bounds the load for any number of VMs and
browsers. During a store outage, streams stay open: the poller reports the error and retries.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress

from distjob._clients.internal import overview_async
from distjob._util import clock, timeouts
from distjob.aio import AsyncClient, connect
from distjob.config import Settings
from distjob.errors import BackendUnavailable, ClientClosed, ConfigError, RecordError
from distjob.serve.guests import Guests
from distjob.serve.snapshot import NamespaceSnapshot

log = logging.getLogger("distjob.serve")

IDLE_INTERVAL = 5.0
"""Seconds between polls while no stream is open, for the history, metrics and readiness."""
HEARTBEAT_INTERVAL = 5.0
"""Seconds after which a stream sends a message even though nothing has changed."""
STALE_AFTER = 15.0
"""Seconds without a successful poll after which the server is no longer ready."""


class Poller:
    """Keeps ``snapshot`` current and streams its changes. Use it on one event loop only."""

    def __init__(self, settings: Settings, interval: float) -> None:
        """Create a poller that polls every ``interval`` seconds while a stream is open."""
        self.snapshot = NamespaceSnapshot()
        self.namespace = settings.namespace
        self.backend = settings.backend
        self.client: AsyncClient | None = None
        self.stream_count = 0
        """The number of open event streams."""
        self.poll_count = 0
        self.poll_seconds = 0.0
        """The duration of the last poll, in seconds."""
        self._settings = settings
        self._guests = Guests()
        self._interval = interval
        # Monotonic times. -inf means "never", so the snapshot starts out as too old.
        self._last_success = self._last_attempt = float("-inf")
        self._poll_requested = asyncio.Event()
        self._poll_finished = asyncio.Event()
        """Set and replaced after each poll attempt, to wake all tasks that wait for one."""
        self._closing = False

    async def run(self) -> None:
        """Poll until cancelled, reconnecting as needed. Raises ConfigError for invalid settings."""
        while True:
            try:
                async with await connect(self._settings) as client:
                    self.client = client
                    while True:
                        await self._poll(client)
                        await self._pause()
            except (BackendUnavailable, ClientClosed) as error:
                self._record_failure(str(error))
                self._notify_waiters()
            finally:
                self.client = None
            await self._pause()

    def close(self) -> None:
        """End all streams."""
        self._closing = True
        self._notify_waiters()

    @property
    def ready(self) -> bool:
        """Whether the last poll succeeded and is recent."""
        age = clock.monotonic() - self._last_success
        return (
            self.snapshot.last_read is not None and not self.snapshot.error and age <= STALE_AFTER
        )

    async def current_client(self) -> AsyncClient:
        """Return the client, for a request about one VM. Cause no poll while the server is ready.

        Raises:
            BackendUnavailable: The poller cannot connect.
        """
        if not self.ready:
            await self.fresh_snapshot()
        if self.client is None:
            raise BackendUnavailable(self.snapshot.error)
        return self.client

    async def fresh_snapshot(self) -> NamespaceSnapshot:
        """Return the snapshot. If the last poll is older than the interval, wait for a new one."""
        if clock.monotonic() - self._last_attempt > self._interval:
            poll_finished = self._poll_finished
            self._poll_requested.set()
            await poll_finished.wait()
        return self.snapshot

    async def stream(self) -> AsyncIterator[Iterator[bytes]]:
        """Yield the full snapshot and then its changes, as chunks of JSON, until `close`.

        An empty update is sent after `HEARTBEAT_INTERVAL` seconds without a change.
        """
        await self.fresh_snapshot()
        # Revision 0 requests the full snapshot.
        revision, sent_at = 0, float("-inf")
        while not self._closing:
            poll_finished, now = self._poll_finished, clock.monotonic()
            if (
                self.snapshot.revision != revision
                or now - sent_at >= HEARTBEAT_INTERVAL
                or not revision
            ):
                chunks = self.snapshot.changes_since(revision, clock.wall())
                revision, sent_at = self.snapshot.revision, now
                yield chunks
            with suppress(TimeoutError):
                async with timeouts.timeout(HEARTBEAT_INTERVAL):
                    await poll_finished.wait()

    @contextmanager
    def count_stream(self) -> Iterator[None]:
        """Count one open event stream during the block. Use `stream` inside it."""
        self.stream_count += 1
        try:
            yield
        finally:
            self.stream_count -= 1

    async def _poll(self, client: AsyncClient) -> None:
        started = clock.monotonic()
        try:
            statuses, resources = await overview_async(client)
            await self._guests.update(client, statuses)
        except (BackendUnavailable, ConfigError, RecordError) as error:
            # Settings that have worked are refused after a restore, until `distjob migrate` ends.
            if isinstance(error, ConfigError) and self.snapshot.last_read is None:
                raise
            self._record_failure(str(error))
        else:
            if self.snapshot.error:
                log.warning("the store can be read again")
            guests = self._guests
            self.snapshot.update(statuses, clock.wall(), resources, guests.names, guests.conflicts)
            self._last_success = clock.monotonic()
        self.poll_count += 1
        self.poll_seconds = clock.monotonic() - started
        self._notify_waiters()

    def _record_failure(self, message: str) -> None:
        if not self.snapshot.error:
            log.warning("cannot read the store: %s", message)
        self.snapshot.record_error(message, clock.wall())

    def _notify_waiters(self) -> None:
        self._last_attempt = clock.monotonic()
        poll_finished, self._poll_finished = self._poll_finished, asyncio.Event()
        poll_finished.set()

    async def _pause(self) -> None:
        """Wait until the next poll is due."""
        min_pause = max(self._interval, self.poll_seconds)
        await asyncio.sleep(min_pause)
        if not self.stream_count:
            with suppress(TimeoutError):
                async with timeouts.timeout(max(0.0, IDLE_INTERVAL - min_pause)):
                    await self._poll_requested.wait()
        self._poll_requested.clear()
