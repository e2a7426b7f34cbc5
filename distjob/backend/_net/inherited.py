"""Keep the greenlets that a forked child inherits away from its parent's sockets.

Threads end at a fork, but under gevent and eventlet they are greenlets, which continue in the
child. One that waits for a reply would read it, and the parent would take the next reply for it. So
in the child, each registered descriptor is replaced by a socket whose peer has closed.
"""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress

from distjob.backend.greenlets import patched_by

_registered: dict[int, os.stat_result] = {}
"""The status of each descriptor, which shows whether its number now belongs to another file."""


def disconnect_in_children(descriptor: int) -> None:
    """Make a socket look disconnected in forked children, if this process uses greenlets."""
    if patched_by("gevent") or patched_by("eventlet"):
        _registered[descriptor] = os.fstat(descriptor)


def halt_if_forked(pid: int) -> None:
    """Block a background greenlet for ever, unless this is process ``pid``, which started it.

    The greenlet cannot end instead: `threading` has forgotten it, and would print a traceback.
    """
    if os.getpid() != pid:
        threading.Event().wait()


def _disconnect() -> None:
    if not _registered:
        return
    disconnected, peer = socket.socketpair()
    with disconnected, peer:
        while _registered:
            descriptor, status = _registered.popitem()
            with suppress(OSError):  # the socket has been closed
                if os.path.samestat(status, os.fstat(descriptor)):
                    os.dup2(disconnected.fileno(), descriptor, inheritable=False)


os.register_at_fork(after_in_child=_disconnect)
