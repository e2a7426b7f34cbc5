"""Defer the program's signal handlers until a libvirt call has ended its job.

Python runs no handler during a plain libvirt call, so a handler can safely make another one. With
distjob, it would run while the interrupted call has or requests a job, and would wait for that job.

Blocking the signals is not enough: another thread would receive them, and Python would still run
the handler in the main thread. So each handler is replaced for the duration of the call.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` takes 50 times longer to list handlers
import ctypes
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from types import FrameType

from distjob.libvirt._process import green

_Handler = Callable[[int, FrameType | None], object]
_sigaction = ctypes.PyDLL(None).sigaction
_Action = ctypes.c_long * 64
"""More space than a ``struct sigaction`` needs."""


class Deferral:
    """The signals that have arrived during one call."""

    def __init__(self) -> None:
        self._pending: dict[int, _Handler] = {}
        self._is_open = False
        self._pid = os.getpid()

    def receive(self, handler: _Handler, number: int, frame: FrameType | None) -> None:
        """Handle a signal in place of ``handler``."""
        if self._is_open or os.getpid() != self._pid:  # in a forked child, the call never ends
            handler(number, frame)
        else:
            self._pending[number] = handler

    def open(self) -> None:
        """Run the pending handlers, even if one raises, and run later ones at once."""
        self._is_open = True
        with ExitStack() as stack:
            while self._pending:
                number, handler = self._pending.popitem()
                stack.callback(handler, number, sys._getframe(1))  # noqa: SLF001

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Let the handlers run until the exit."""
        try:
            self.open()
            yield
        finally:
            self._is_open = False

    def is_set(self) -> bool:
        """Run the pending handlers. As the ``cancel`` of a request, this is called during waits."""
        with self.opened():
            return False


_in_waits: ContextVar[Deferral | None] = ContextVar(
    "distjob.libvirt._process.signals", default=None
)


def in_waits() -> Deferral | None:
    """Return the deferral of the current call, if its handlers are to run while it waits."""
    deferral = _in_waits.get()
    return deferral if deferral and _is_main_thread() else None


@contextmanager
def deferred(*, except_in_waits: bool = False, with_ctrl_c: bool = False) -> Iterator[None]:
    """Run the handlers of the signals that arrive in the body after it.

    Python's own handler of Ctrl-C makes no call, and is deferred only ``with_ctrl_c``.
    """
    handlers = {
        number: handler
        for number in (range(1, _signal.NSIG) if _is_main_thread() else ())
        if callable(handler := _signal.getsignal(number))
        and (with_ctrl_c or handler is not _signal.default_int_handler)
    }
    if not handlers:
        yield
        return
    deferral, outer = Deferral(), _in_waits.get()
    own = {number: partial(deferral.receive, handler) for number, handler in handlers.items()}
    try:
        _in_waits.set(deferral if except_in_waits else None)
        for number, handler in handlers.items():
            _replace(number, handler, own[number])
        yield
    finally:
        try:
            _in_waits.set(outer)
            for number, handler in handlers.items():
                _replace(number, own[number], handler)
        finally:
            deferral.open()  # if Ctrl-C has left a replacement behind, it forwards from now on


def _is_main_thread() -> bool:
    # The calls of greenlets overlap, so their handlers might never run.
    return threading.get_ident() == threading.main_thread().ident and not green.is_green()


def _replace(number: int, old: _Handler, new: _Handler) -> None:
    """Replace Python's handler, but neither its flags nor a handler that C code has put first."""
    if _signal.getsignal(number) is not old:  # a handler has installed another
        return
    _sigaction(number, None, action := _Action())
    try:
        _signal.signal(number, new)
    except ValueError:  # Python handles signals in another thread or interpreter
        pass
    finally:
        _sigaction(number, action, None)
