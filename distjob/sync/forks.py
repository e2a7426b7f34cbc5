"""Give a blocking client sessions of its own in each forked child.

A child inherits its parent's sockets and locks, but not the threads that renew the session. So it
never uses or closes an inherited connection. It gets a new router instead, which connects on first
use. Inherited leases refer to the parent's connection, and count as lost.

A fork is detected by the process id, because servers that fork in C skip Python's fork hooks.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from msgspec.structs import replace

from distjob._util import clock
from distjob.backend.interrupts import ThreadEvent, join_until
from distjob.config import Settings, load
from distjob.drivers import arguments
from distjob.drivers.blocking import Connection, Runner
from distjob.protocol.retry import STORE_ERRORS
from distjob.store import Store
from distjob.sync.sharded import ShardRouter, SingleRouter

Router: TypeAlias = SingleRouter | ShardRouter


def settings_for_children(settings: Settings) -> Settings | None:
    """Return the settings with which a child reaches the same store, or None if it cannot.

    A backend's section that a child cannot use unchanged has a method ``_for_forked_child``, which
    returns another section or None.
    """
    section = settings.section
    if section is None:  # the settings were built without one, so the defaults apply
        section = load({"backend": settings.backend}).section
    for_child = getattr(section, "_for_forked_child", None)
    if for_child is None:
        return settings
    section = for_child()
    return None if section is None else replace(settings, section=section)


def is_uwsgi_master() -> bool:
    """Return whether uWSGI is loading the application, and has not forked its workers yet."""
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return worker_id is not None and worker_id() == 0


def _wait_for_threads(seconds: float = 2.0) -> None:
    """Wait for the threads that end shortly after a close. Those of an open client never end."""
    deadline = clock.monotonic() + seconds
    for thread in threading.enumerate():
        if thread.name.startswith("distjob-") and thread.is_alive():
            join_until(thread, deadline)


class ProcessRouters:
    """The routers of one client, by process."""

    def __init__(self, router: Router) -> None:
        # The ancestors' routers stay here, so that no finalizer touches their connections.
        self._by_pid = {os.getpid(): router}
        self._openers: Sequence[Callable[[], Store]] = ()
        self._options: dict[str, Any] = {}

    def allow_forks(self, openers: Sequence[Callable[[], Store]], options: dict[str, Any]) -> None:
        """Let children connect, with the arguments of `ShardRouter`.

        In uWSGI's master, also disconnect until the next use.
        """
        self._openers, self._options = openers, options
        if is_uwsgi_master():
            # uWSGI forks without holding the GIL, and a worker hangs for ever if another thread had
            # it. The connection has checked the settings, so its threads can stop.
            router = self.current()
            self._by_pid[os.getpid()] = _ChildRouter(router, openers, options)
            with suppress(*STORE_ERRORS):  # the session has no job, and expires
                router.close()
            _wait_for_threads()

    def current(self) -> Router:
        """Return the router of this process. Opens nothing, and takes no lock."""
        pid = os.getpid()
        if pid in self._by_pid:
            return self._by_pid[pid]
        *_, inherited = self._by_pid.values()
        if not self._openers:
            return inherited  # its calls raise ClientClosed
        # If several threads get here, they all use the router of the first.
        return self._by_pid.setdefault(pid, _ChildRouter(inherited, self._openers, self._options))


class _ChildRouter(ShardRouter):
    """Connects to every shard on first use, also if there is only one.

    ``first`` remains the parent's connection, and only supplies the options and the guarantees.
    """

    def __init__(
        self, parent: Router, openers: Sequence[Callable[[], Store]], options: dict[str, Any]
    ) -> None:
        self._parent = parent
        super().__init__(openers, **options)
        self._closed = parent._closed  # noqa: SLF001

    def describe(self) -> str:
        if opened := self.opened():
            return opened[0].describe()
        status = "closed" if self._closed else "not connected yet"
        return f"{self.first.state.owner.controller} (pid {self._pid}), {status}"

    def _first_connection(self) -> Connection:
        return self._parent.first

    def _runner_for_backoff(self) -> Runner:
        """Return a runner without a session, because the parent's may be locked for ever."""
        store, inherited = self.first.store, self.first.state
        state = arguments.client_state(
            store.guarantees,
            ThreadEvent,
            controller=inherited.owner.controller,
            ttl=inherited.ttl,
            wait=inherited.wait,
            max_queued=0,
            has_hooks=False,
        )
        return Runner(state, store)
