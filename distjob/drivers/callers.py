"""Identify the thread that opens a ``with`` block, and find out whether it has ended."""

from __future__ import annotations

import threading
import weakref
from typing import NamedTuple


class _Token:
    """An object to which only the local data of one thread refers, so that it ends with it."""


_local = threading.local()


class ThreadCaller(NamedTuple):
    """A thread or a greenlet. Implements `Caller`."""

    ident: int
    token: weakref.ref[_Token]

    @classmethod
    def current(cls) -> ThreadCaller:
        """Return the calling thread."""
        # `threading.current_thread` would leak a dummy thread for each greenlet.
        if (token := getattr(_local, "token", None)) is None:
            token = _local.token = _Token()
        return cls(threading.get_ident(), weakref.ref(token))

    @staticmethod
    def end_current() -> None:
        """Let the calling thread count as ended, because it only runs exit handlers."""
        _local.token = None

    @property
    def is_running(self) -> bool:
        return self.token() is not None

    @property
    def is_cancelled(self) -> bool:
        return False
