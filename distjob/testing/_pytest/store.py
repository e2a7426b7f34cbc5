"""`StoreFixture`: the settings of one test's store, and the faults that the test can cause."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

import distjob
from distjob._util import clock
from distjob.config import Settings, load
from distjob.config._redirection import store_keys
from distjob.errors import BadRequest, ConfigError
from distjob.rules.keys import Key
from distjob.rules.vm import VM
from distjob.testing._pytest.clients import open_connections

if TYPE_CHECKING:
    from distjob.protocol.state import ClientState
    from distjob.testing._pytest.routes import FileRoute, ServerRoute

_POLL_INTERVAL = 0.002
_NOTICE_TIMEOUT = 60.0
"""Seconds for a holder to notice an eviction, or for a client to recover from an outage."""


class StoreFixture:
    """The store of one test. Get it from the pytest fixture ``distjob_store``."""

    settings: Settings
    """The settings, for ``connect`` of either API."""
    path: Path
    """A YAML file with the same settings. ``DISTJOB_CONFIG`` names it during the test."""

    def __init__(
        self, route: FileRoute | ServerRoute, folder: Path, own_settings: Mapping[str, Any]
    ) -> None:
        self._route = route
        self._is_down = False
        self.path = folder / "distjob.yaml"
        self.path.write_bytes(
            msgspec.yaml.encode({**_without_store(own_settings), **route.settings})
        )
        self.settings = load(self.path)

    def outage(self) -> _Outage:
        """Make the store unreachable inside a ``with`` block, for all processes of this test.

        The store keeps its data. Sessions expire as usual, so a long outage loses the leases.
        The end of the block waits until the clients of this process have sessions again.
        On asyncio, use ``async with``.

        Calls raise BackendUnavailable. A change can raise OutcomeUnknown instead, if it ends a job
        or was sent before its client noticed the outage.

        Raises:
            BadRequest: Another outage of this store has not ended.
            TimeoutError: A client did not recover in 60 seconds, as when its event loop is stopped.
        """
        return _Outage(self._outage())

    @contextmanager
    def _outage(self) -> Iterator[None]:
        if self._is_down:
            raise BadRequest("the store is already down; end one outage before the next begins")
        self._is_down = True
        try:
            with self._route.outage():
                yield
        finally:
            self._is_down = False

    def revoke(self, vm: str, *, confirm: bool = True) -> Any:
        """Evict the jobs that clients hold on a VM, and wait until their leases are ``lost``.

        Waiters, and jobs without an owner, stay. The ``on_lost`` callbacks run in the background.

        Args:
            vm: The VM's name.
            confirm: Wait until the holders know. A holder in another process cannot be observed,
                and needs False. The end of its job raises LeaseLost, but its local ``check`` can
                pass until the store's notification arrives.

        Returns:
            In a running event loop, a task that you must await. Otherwise None.

        Raises:
            BadRequest: No client holds a job on the VM, or ``confirm`` is true and a holder is in
                another process. Nothing was evicted.
            BackendUnavailable: Called during an outage.
            TimeoutError: A holder did not notice in 60 seconds, as when its event loop is blocked.
        """
        with ThreadPoolExecutor() as pool:  # a blocking client warns in an event loop's thread
            blocking, on_asyncio = pool.submit(self._evict, vm, confirm).result()
        if not _in_event_loop():  # an asyncio holder is in another thread, as in Starlette's tests
            _wait(blocking + on_asyncio)
            return None
        _wait(blocking)  # the caller may be blocking code that cannot await
        return asyncio.create_task(_wait_in_loop(on_asyncio))

    def _evict(self, vm: str, confirm: bool) -> tuple[list[_Holder], list[_Holder]]:
        """Evict the VM's holders, and return the blocking and the asyncio ones to wait for."""
        with distjob.connect(self.settings) as operator:
            holders = [job for job in operator.status(vm).holders if job.alive]
            if not holders:
                raise BadRequest(f"no client holds a job on {vm!r}; call revoke while the job runs")
            others = [job.pid for job in holders if job.pid != os.getpid()]
            if confirm and others:
                raise BadRequest(
                    f"{vm!r} is held by another process (pid {others[0]}), so revoke cannot see"
                    " when the holder knows; pass confirm=False"
                )
            tickets = [job.ticket for job in holders]
            blocking: list[_Holder] = []
            on_asyncio: list[_Holder] = []
            if confirm:
                for state, close in open_connections().items():
                    group = blocking if close else on_asyncio
                    group += [_Holder(state, vm, ticket) for ticket in tickets]
            operator.evict(vm, tickets)
        return blocking, on_asyncio


class _Outage:
    """An outage for ``with``, or for ``async with``, which lets the loop's clients notice it."""

    def __init__(self, outage: AbstractContextManager[None]) -> None:
        self._outage = outage

    def __enter__(self) -> None:
        self._outage.__enter__()

    def __exit__(self, *_error: object) -> None:
        self._outage.__exit__(None, None, None)
        _wait_for_sessions()

    async def __aenter__(self) -> None:
        await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *_error: object) -> None:
        await asyncio.to_thread(self.__exit__)


class _Holder:
    """A client of this process that may hold a ticket. Create it before the eviction."""

    def __init__(self, state: ClientState, vm: str, ticket: str) -> None:
        self._state, self._key, self._ticket = state, Key(VM, vm), ticket
        self._held = state.holdings.find(self._key, ticket)
        self._deadline = clock.monotonic() + _NOTICE_TIMEOUT

    def knows(self) -> bool:
        """Return whether the client has no valid lease for the ticket. Raises TimeoutError."""
        if clock.monotonic() > self._deadline:
            raise TimeoutError(
                f"the holder of {self._key.name!r} did not notice its eviction in"
                f" {_NOTICE_TIMEOUT:g} s; keep its event loop running"
            )
        # The store shows a grant before the holder's begin returns.
        if self._state.cleanup.is_tracked(self._key, self._ticket):
            return False
        self._held = self._held or self._state.holdings.find(self._key, self._ticket)
        return self._held is None or not self._held.is_valid(clock.monotonic())


def _wait(holders: list[_Holder]) -> None:
    while not all(holder.knows() for holder in holders):
        time.sleep(_POLL_INTERVAL)


async def _wait_in_loop(holders: list[_Holder]) -> None:
    while not all(holder.knows() for holder in holders):
        await asyncio.sleep(_POLL_INTERVAL)


def _wait_for_sessions() -> None:
    """Wait until the clients of this process have recovered, so that ``wait=0`` succeeds."""
    deadline = clock.monotonic() + _NOTICE_TIMEOUT
    for state, close in open_connections().items():
        if close is None and _in_event_loop():
            continue  # a plain `with` blocks the loop that this client needs
        while not (state.closing or _has_healthy_session(state)):
            if clock.monotonic() > deadline:
                raise TimeoutError(
                    f"a client has no session {_NOTICE_TIMEOUT:g} s after the outage;"
                    " keep its event loop running"
                )
            time.sleep(_POLL_INTERVAL)


def _has_healthy_session(state: ClientState) -> bool:
    session = state.session
    return session is not None and session.is_valid(clock.monotonic()) and not session.failures


def _in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _without_store(settings: object) -> dict[str, Any]:
    """Return the user's settings without the keys that select a store or a namespace."""
    if not isinstance(settings, Mapping):
        raise ConfigError(f"distjob_store_settings must be a dict, got {type(settings).__name__}")
    replaced = store_keys()
    return {key: value for key, value in settings.items() if key not in replaced}
