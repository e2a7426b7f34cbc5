"""Let libvirt's daemon refuse the calls of a controller that stalled after its lease check.

The daemon closes a connection that stops answering its keep-alive messages. A call cannot arrive
after its lease has expired if three conditions hold, which this module ensures:

1. The connection has keep-alive. That needs an event loop from before the connection was opened.
2. At the check, the lease lasts for longer than the daemon needs to close the connection.
3. The connection was open at the check. libvirt never reconnects, and a call is bound to its
   connection before its job is requested.

`distjob._virt.keepalive` derives the time in the second condition.
"""

from __future__ import annotations

import functools
import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import libvirt

from distjob._clients.base import BaseLease
from distjob._virt.keepalive import KeepAlive
from distjob.errors import BadRequest
from distjob.libvirt._process import green, native, periodic

if TYPE_CHECKING:
    from distjob.libvirt._calls.plan import Held

log = logging.getLogger("distjob")

_RENEWAL_POLL = 0.05
"""Seconds between two looks at a lease that waits for its renewal."""
_REJECTED_INTERVAL = 2**31 - 1
"""An interval that virKeepAliveStart rejects, unless the client's own timer already runs."""
_with_keepalive: WeakSet[libvirt.virConnect] = WeakSet()
"""The connections that are known to have keep-alive."""
_installed: list[KeepAlive] = []
_loop: dict[str, int] = {}
"""Under the key ``pid``, the process in which this module has started libvirt's event loop."""


def ensure_event_loop() -> None:
    """Run libvirt's default event loop in a thread, unless the program has registered a loop."""
    if _loop.get("pid", os.getpid()) != os.getpid():
        _warn_about_fork(os.getpid())
    elif not _loop and not _has_event_loop():
        libvirt.virEventRegisterDefaultImpl()
        _has_event_loop.cache_clear()
        _loop["pid"] = os.getpid()
        libvirt.virConnect.setKeepAlive = _noting_success(libvirt.virConnect.setKeepAlive)
        green.start_native_thread(_run_event_loop)


def process_keepalive() -> KeepAlive | None:
    """Return the values that were last given to `install`, if any."""
    return _installed[-1] if _installed else None


def set_process_keepalive(keepalive: KeepAlive) -> None:
    """Apply ``keepalive`` to all calls of this process."""
    if not _installed:
        _ensure_event_loop_at_open()
    _installed.append(keepalive)


def _ensure_event_loop_at_open() -> None:
    """Call `ensure_event_loop` before each connection is opened, so the program's loop is first."""

    def after_event_loop(open_connection: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(open_connection)
        def open_with_loop(*args: object, **kwargs: object) -> Any:
            ensure_event_loop()
            return open_connection(*args, **kwargs)

        return open_with_loop

    for name in ("open", "openAuth", "openReadOnly"):
        setattr(libvirt, name, after_event_loop(getattr(libvirt, name)))


@functools.cache
def _has_event_loop() -> bool:
    try:
        # This timer never fires. It stays, because removing it from this thread is not safe with
        # every event loop.
        libvirt.virEventAddTimeout(-1, lambda *_: None, None)
    except libvirt.libvirtError:
        return False
    return True


def _run_event_loop() -> None:
    while True:
        libvirt.virEventRunDefaultImpl()


@functools.cache
def _warn_about_fork(_pid: int) -> None:
    # A new thread would also serve the parent's connections, and take the parent's replies.
    log.warning(
        "libvirt's event loop does not run in a forked child, so the daemon closes this process's"
        " idle connections. Fork before the first connection to libvirt is opened"
    )


def _noting_success(set_keepalive: Callable[..., int]) -> Callable[..., int]:
    """Wrap ``setKeepAlive``, so that `_has_keepalive` does not stop the program's own timer."""

    @functools.wraps(set_keepalive)
    def set_and_note(conn: libvirt.virConnect, *args: object, **kwargs: object) -> int:
        if (result := set_keepalive(conn, *args, **kwargs)) == 0:
            _with_keepalive.add(conn)
        return result

    return set_and_note


def check_connection(vm: str, conn: native.Direct) -> None:
    """Raise BadRequest unless the daemon expects keep-alive messages on ``conn``."""
    if (raw := native.raw_of(conn)) in _with_keepalive:
        return
    if not _has_keepalive(conn):
        raise BadRequest(
            f"VM {vm!r}: the connection to libvirt has no keep-alive, so a stale call could reach"
            " the guest. Connect to a daemon, and only after keepalive= was given to distjob"
        )
    _with_keepalive.add(raw)


def _has_keepalive(conn: native.Direct) -> bool:
    """Ask ``setKeepAlive``, the only call that tells, without starting or stopping a timer.

    With the client's timer, libvirt 9.0 polls without a pause during each call.
    """
    if not _loop:  # libvirt prints the error, so try this only if the program may have a timer
        with suppress(libvirt.libvirtError):
            return bool(conn.setKeepAlive(_REJECTED_INTERVAL, 0) == 0)
    try:
        return bool(conn.setKeepAlive(0, 0) == 0)
    except libvirt.libvirtError:
        return False


@contextmanager
def kept_alive(*conns: object) -> Iterator[None]:
    """Send requests on those of ``conns`` that are connections, while the body is slow.

    The caller may be the thread of libvirt's event loop. A plain call answers the daemon's
    keep-alive messages while it waits, but a wait for the store does not. The daemon takes any
    request for an answer.
    """
    with ExitStack() as stack:
        for conn in map(native.direct, conns):
            if isinstance(conn, native.Direct):
                request = functools.partial(ping, conn.retained())
                stack.enter_context(periodic.repeating(id(conn.raw), request))
        yield


def ping(conn: native.Direct) -> None:
    """Send a request that the daemon answers at once."""
    with suppress(libvirt.libvirtError):  # the program's call reports a lost connection
        if conn.isAlive():
            conn.getLibVersion()


def await_renewal(keepalive: KeepAlive, held: Held) -> None:
    """Wait until the jobs of ``held`` outlast a stalled connection. Raises if they are lost first.

    This waits only while renewals are late or fail.
    """
    # The holder of an outer job watches its deadline itself.
    leases = [item for item in (held.long, held.lease, held.newest) if isinstance(item, BaseLease)]
    while any(lease.remaining < keepalive.window for lease in leases):
        held.check()
        time.sleep(_RENEWAL_POLL)
