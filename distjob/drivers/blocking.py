"""The blocking driver: runs an operation of the protocol in the caller's thread.

One lock a controller makes the steps between two effects atomic; no effect is performed under it.
An exception that an effect raises, Ctrl-C among them, is thrown into the operation, which tidies
up and lets it out again. It decides nothing.
"""

from __future__ import annotations

import logging
import os
import re
import sys
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any, TypeVar

from distjob import deadline as patience
from distjob.drivers.cancelling import Cancel
from distjob.errors import BackendUnavailable, BadRequest, ClientClosed
from distjob.hooks import Event, Hook, StoreFailed
from distjob.hooks.logs import warn
from distjob.protocol.effects import Effect, Op
from distjob.protocol.housekeeping import callback_loop, housekeeping_loop
from distjob.protocol.keepalive import keepalive_loop
from distjob.protocol.state import CLOSED, ClientState, HeldJob
from distjob.store import Entry, Store

T = TypeVar("T")
log = logging.getLogger("distjob")

BACKGROUND: dict[str, Callable[[ClientState], Op[None]]] = {
    "distjob-session": keepalive_loop,
    "distjob-chores": housekeeping_loop,
    "distjob-calls": callback_loop,
}
"""What a client does in the background, each in a thread or task of its own, by its name."""


class Bell:
    """A sticky flag that can be set at any moment, also by a finalizer in the midst of setting it.

    A `threading.Event` has a lock that would be taken twice. Source: `queue.SimpleQueue.put` is
    reentrant.
    """

    def __init__(self) -> None:
        self._rung: SimpleQueue[None] = SimpleQueue()

    def set(self) -> None:
        self._rung.put(None)

    def clear(self) -> None:
        with suppress(Empty):
            while True:
                self._rung.get_nowait()

    def wait(self, seconds: float) -> None:
        """Until it is set, at most ``seconds``."""
        with suppress(Empty):
            self._rung.get(timeout=max(0.0, seconds))
            self._rung.put(None)


class BlockingIO:
    """Performs effects with threads' means."""

    def __init__(self, store: Store, run: Callable[[Op[None]], None]) -> None:
        self.store = store
        self.beside: set[threading.Thread] = set()
        """Threads of operations that go on beside those which have spawned them."""
        self._run = run

    def scan(self) -> Sequence[Entry]:
        return list(self.store.scan())

    def wait(self, signal: threading.Event | Bell | None, seconds: float) -> None:
        if signal is None:
            time.sleep(seconds)
        else:
            signal.wait(seconds)

    def within(self, until: float) -> None:
        patience.wait_until(until)

    def spawn(self, op: Op[None]) -> None:
        thread = threading.Thread(target=self._live, args=(op,), name="distjob-beside", daemon=True)
        self.beside.add(thread)
        try:
            thread.start()
        except RuntimeError:  # there are too many, or the interpreter ends: do it here
            self._live(op)
            self.beside.discard(thread)

    def _live(self, op: Op[None]) -> None:
        try:
            self._run(op)
        except Exception as error:  # noqa: BLE001  nobody else hears of it
            report("an operation in the background", error)
        finally:
            self.beside.discard(threading.current_thread())

    def call(self, callbacks: Sequence[Callable[[], None]]) -> None:
        call_back(callbacks)

    def report(self, what: str, error: Exception) -> None:
        report(what, error)


class Runner:
    """Runs the operations of one controller, in any thread of the process that made it."""

    def __init__(self, state: ClientState, store: Store, hooks: Sequence[Hook] = ()) -> None:
        self.state = state
        self.hooks = hooks
        self.lock = threading.RLock()  # of two threads it keeps one out; see `check_thread`
        self._stepping: Op[Any] | None = None
        """Whose step was taken last, or is being taken."""
        self._io = BlockingIO(store, self.run)
        self._pid = os.getpid()
        self._warned = False

    @property
    def forked(self) -> bool:
        return os.getpid() != self._pid

    def check_process(self) -> None:
        """Raises ClientClosed in a child: its copy of the session is nobody's to renew."""
        check_fork(self._pid)

    def at_work_here(self) -> bool:
        """Whether this thread is in a call already, so that a signal's handler, or a hook, asks."""
        frame: FrameType | None = sys._getframe()  # noqa: SLF001  as `_outside`
        while frame is not None:
            if frame.f_code is Runner._run.__code__ and frame.f_locals.get("self") is self:
                return True
            frame = frame.f_back
        return False

    def check_thread(self) -> None:
        """Raises BadRequest in a signal's handler that has come in the midst of a step.

        It would wait for the thread that it has interrupted, which is its own.
        """
        with self.lock:
            if getattr(self._stepping, "gi_running", False):
                raise BadRequest(
                    "a signal's handler has called this client while it was at work in the same"
                    " thread: raise an exception there, as sys.exit() does, and call it afterwards"
                )

    def run(self, op: Op[T], cancel: Cancel | None = None) -> T:
        """Run ``op`` to its end and return its result; ``cancel`` may end it while it waits."""
        self.check_process()  # in a child no lock may be asked for: perhaps nobody there has it
        try:
            self.check_thread()
            if not self._warned and _in_a_loop():
                self._warned = True
                _warn_of_the_loop()
            if cancel is not None:
                cancel.look()
            result = self._run(op, cancel)
        except BaseException:
            with self.lock:  # what was raised between two steps, as by a signal's handler, ends it
                self._stepping = op
                op.close()
            if self.state.cleanup.pending:
                self.state.outbox.callback_wakeup.set()
            self.tell()
            raise
        finally:
            patience.wait_until(inf)
        self.tell()
        return result

    def _run(self, op: Op[T], cancel: Cancel | None) -> T:
        reply: Any = None
        error: BaseException | None = None
        try:
            while True:
                with self.lock:
                    self._stepping = op
                    try:
                        effect = op.send(reply) if error is None else op.throw(error)
                    except StopIteration as stop:
                        result: T = stop.value
                        return result
                reply = error = None
                try:
                    if self.state.outbox.events:
                        self.tell()
                    io = self._io
                    reply = cancel.perform(effect, io) if cancel else effect.perform(io)
                except BaseException as raised:  # noqa: BLE001  the operation decides what follows
                    with self.lock:
                        error = translated(self.state, effect, raised)
        finally:
            error = None  # in a circle with this frame, it would keep the lease from its finalizer

    def step(self, op: Op[T]) -> T:
        """Run an ``op`` that waits for nothing."""
        return self.run(op)

    def join(self) -> None:
        """Wait for the end of all that was spawned."""
        for thread in self._io.beside - {threading.current_thread()}:
            thread.join()

    def drop(self, held: HeldJob) -> bool:
        """Have a job ended whose lease is garbage; whether it was held. Takes no lock."""
        if self.forked or not self.state.drop(held):
            return False
        self.state.outbox.callback_wakeup.set()
        return True

    def tell(self) -> None:
        """Tell the hooks what has happened."""
        if self.state.outbox.events:
            with self.lock:
                told, self.state.outbox.events = self.state.outbox.events, []
            deliver(self.hooks, told)


def _in_a_loop() -> bool:
    """Whether an event loop runs in this thread. asyncio is not imported for this."""
    asyncio = sys.modules.get("asyncio")
    if asyncio is None:
        return False
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _warn_of_the_loop() -> None:
    warnings.warn(
        "a blocking client of distjob is used in a running event loop. While it waits, for 30 s"
        " perhaps, no other task runs: use distjob.aio, or call it in a thread",
        RuntimeWarning,
        stacklevel=_outside(),
    )


def _outside() -> int:
    """The stack level, for the caller's warning, of the first frame that is not distjob's own."""
    frame, level = sys._getframe(1), 1  # noqa: SLF001  as `warnings` itself finds it
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("distjob."):
        frame, level = frame.f_back, level + 1
    return level


def translated(state: ClientState, effect: Effect[Any], raised: BaseException) -> BaseException:
    """What an operation is told of an effect's error; an outage is told to the hooks, too.

    That a store which was closed with its client is not there is no outage. A change of which
    nobody knows whether it was made stays one.
    """
    if not isinstance(raised, BackendUnavailable):
        return raised
    if state.store_closed and not raised.unanswered:
        return ClientClosed(CLOSED)
    verb = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", type(effect).__name__).lower()
    state.outbox.emit(StoreFailed(verb=verb, error=str(raised), unanswered=raised.unanswered))
    return raised


def check_fork(pid: int) -> None:
    """Raises ClientClosed in a process other than ``pid``, which made the client."""
    if os.getpid() != pid:
        raise ClientClosed(
            f"this client belongs to process {pid}, and this is process {os.getpid()},"
            " forked from it: jobs and session are the parent's. Connect anew after a fork"
        )


def deliver(hooks: Sequence[Hook], events: Sequence[Event]) -> None:
    """Log what is grave and tell each hook each event; one that fails is logged, that is all.

    A hook may ask this client, or begin a task that does, in the midst of a call with a deadline.
    """
    with patience.suspended():
        for event in events:
            warn(event)
            for hook in hooks:
                try:
                    hook(event)
                except Exception:
                    log.exception("distjob: the hook %r failed at %r", hook, event)


def report(what: str, error: Exception) -> None:
    """Log an error that nobody expected."""
    log.error("distjob: %s has failed, and is tried again", what, exc_info=error)


def call_back(callbacks: Sequence[Callable[[], None]], *also: type[BaseException]) -> None:
    """The users' callbacks; one that fails is logged, and ends nothing but itself.

    ``also``: errors that are no `Exception`, and would be taken for something else.
    """
    caught: tuple[type[BaseException], ...] = (Exception, SystemExit, *also)
    for callback in callbacks:
        try:
            callback()
        except caught:
            log.exception("distjob: a lease's callback failed")
