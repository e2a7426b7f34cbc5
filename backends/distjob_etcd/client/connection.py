"""One connection to an etcd member: moves bytes between a socket and a `Wire`.

A connection starts with a thread that dials, because resolving a name and reading files block. For
a blocking store that thread then serves the socket. For an asyncio store it hands the socket to the
event loop and exits.

Only one thread ever changes the wire; other threads `post` commands to it. So callers hold no lock,
and a signal handler that interrupts a caller can neither corrupt the connection nor deadlock.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import ssl
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from math import inf

from distjob._util import clock
from distjob.backend.interrupts import start_thread
from distjob_etcd.client.dial import READ_SIZE, Dialer, DialError
from distjob_etcd.client.wire import REFUSED, Wire
from distjob_etcd.faults import CANCELLED, Code, Failure

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CRASHED = Failure(Code.INTERNAL, "the connection's thread crashed")
_JOIN_TIMEOUT = 1.0
"""Seconds to wait for the thread. It takes longer only while it resolves a name."""


class _Closed(Exception):
    """The connection was closed while it was dialing."""


class _Wakeup:
    """A socket pair that interrupts `select.poll`.

    It is closed with its last reference, so no thread can write to a reused file descriptor.
    """

    _sockets: tuple[socket.socket, ...] = ()

    def __init__(self) -> None:
        self._sockets = self.reader, self._writer = socket.socketpair()
        for end in self._sockets:
            end.settimeout(0)

    def set(self) -> None:
        with contextlib.suppress(BlockingIOError):  # the reader is already readable
            self._writer.send(b"!")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.reader.recv(4096)

    def __del__(self) -> None:
        for end in self._sockets:
            end.close()


class Connection(ABC):
    """The part of a connection that does not depend on the runtime."""

    def __init__(self, dialer: Dialer) -> None:
        self.wire = Wire()
        """Change it only in a command that is passed to `post`."""
        self.established = False
        self.established_at = inf
        self.received_at = -inf
        """When the server last sent any data."""
        self.unanswered_at = -inf
        """The start of the first call that timed out since then. The channel sets it."""
        self.retired = False
        self.ended = False
        self._dialer = dialer
        self._preface = self.wire.data_to_send()
        self._socket: socket.socket | None = None
        self._unsent = bytearray()
        self._closing = False
        self._wakeup: _Wakeup | None = None
        self._thread = threading.Thread(target=self._run, name="distjob-etcd-io", daemon=True)

    @property
    def usable(self) -> bool:
        """Whether the connection accepts new calls."""
        return not self.retired and self.wire.refusal is None

    def open(self) -> None:
        """Start dialing. Never raises: a failure becomes the result of the calls."""
        try:
            self._wakeup = _Wakeup()
            start_thread(self._thread)
        except (OSError, RuntimeError) as error:
            advice = "raise this process's limits of open files and threads"
            self._end(DialError(f"cannot open a connection ({error})", advice).failure)

    def retire(self) -> None:
        """Accept no more calls, and close the connection when those in flight have ended."""
        self.retired = True
        self.post(self.wire.retire)

    @abstractmethod
    def post(self, command: Callable[[], None], *, gather: bool = False) -> None:
        """Run ``command``, which changes `wire`, in order with other commands. Never blocks.

        With ``gather``, a busy connection first runs the commands of the other callers that are
        ready, and then writes for all of them. It never waits for a timer or for a response.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the socket and end all calls."""

    @abstractmethod
    def _run(self) -> None:
        """Dial, and then serve or hand over the socket. Runs in the connection's thread."""

    def _dial(self) -> bytes | Failure:
        """Connect. Return the first bytes from the server, or the failure."""
        try:
            self._socket, reply = self._dialer.dial(self._preface, self._wait)
        except DialError as error:
            return error.failure
        except (TimeoutError, _Closed):  # callers that have time left start another attempt
            return REFUSED
        self.established_at = self.received_at = clock.monotonic()
        return reply

    def _wait(self, sock: socket.socket, events: int, seconds: float | None) -> bool:
        """Wait for ``events`` or a wake-up. Return whether ``sock`` has data or an error."""
        wakeup = self._wakeup
        if self._closing or wakeup is None:
            raise _Closed
        poll = select.poll()
        poll.register(sock, events)
        poll.register(wakeup.reader, select.POLLIN)
        ready = dict(poll.poll(None if seconds is None else seconds * 1000))
        if wakeup.reader.fileno() in ready:
            wakeup.clear()
        return bool(ready.get(sock.fileno(), 0) & ~select.POLLOUT)

    def _wake(self) -> None:
        if (wakeup := self._wakeup) is not None:
            wakeup.set()

    def _read(self, sock: socket.socket) -> None:
        try:
            data = sock.recv(READ_SIZE)
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self._lose(str(error.strerror))
            return
        if data:
            self.received_at = clock.monotonic()
            self.wire.receive_data(data)
        else:
            self._lose("closed by the server")

    def _write(self, sock: socket.socket) -> None:
        self._unsent += self.wire.data_to_send()
        try:
            while self._unsent:
                del self._unsent[: sock.send(self._unsent)]
        except _WOULD_BLOCK:
            return
        except OSError as error:
            self._lose(str(error.strerror))

    def _lose(self, cause: str) -> None:
        self.wire.fail(Failure(Code.UNAVAILABLE, f"the connection was lost ({cause})"))

    def _end(self, failure: Failure) -> None:
        """Close the socket, and end the remaining calls with ``failure``."""
        self._close_socket()
        self.wire.fail(failure)
        self._wakeup = None
        self.ended = True

    def _close_socket(self) -> None:
        if (sock := self._socket) is not None:
            with contextlib.suppress(OSError):  # a forked child may have a copy of the descriptor
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()


class ThreadConnection(Connection):
    """A connection that its own thread serves. Its methods can be called from any thread."""

    def __init__(self, dialer: Dialer) -> None:
        super().__init__(dialer)
        self._commands: deque[Callable[[], None]] = deque()

    def post(self, command: Callable[[], None], *, gather: bool = False) -> None:  # noqa: ARG002
        self._commands.append(command)  # the thread always runs all commands before it writes
        self._wake()
        if self.ended:  # the thread may have missed the command; the wire now only refuses calls
            self._run_commands()

    def close(self) -> None:
        self._closing = True
        self._wake()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(_JOIN_TIMEOUT)

    def _run(self) -> None:
        failure = _CRASHED
        try:
            reply = self._dial()
            failure = reply if isinstance(reply, Failure) else self._serve(reply)
        finally:
            self._end(failure)
            self._run_commands()

    def _serve(self, reply: bytes) -> Failure:
        """Serve the socket until the connection has finished or is closed."""
        self.established = True
        self.wire.receive_data(reply)
        with contextlib.suppress(_Closed):
            while (sock := self._socket) is not None:
                self._run_commands()
                if not self.wire.finished:
                    self._write(sock)
                if self.wire.finished:
                    break
                events = select.POLLIN | (select.POLLOUT if self._unsent else 0)
                if self._wait(sock, events, None):
                    self._read(sock)
        return CANCELLED

    def _run_commands(self) -> None:
        while self._commands:
            try:
                command = self._commands.popleft()
            except IndexError:  # after the end, several threads may run this loop
                return
            command()


class LoopConnection(Connection):
    """A connection that the running event loop serves. Use it only from that loop."""

    def __init__(self, dialer: Dialer) -> None:
        import asyncio  # imported late: blocking programs skip it

        super().__init__(dialer)
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._awaits_writable = False
        self._gathering = False

    def post(self, command: Callable[[], None], *, gather: bool = False) -> None:
        # A forked child that runs its parent's loop, if only to exit, must not touch the socket.
        if os.getpid() != self._pid:
            return
        try:
            command()
            if gather and (self._gathering or not self.wire.idle):
                self._gather()
            elif self.established and not self.wire.finished:
                self._flush()
        except BaseException:  # such as KeyboardInterrupt, which may leave the wire inconsistent
            self.close()
            raise
        if self.wire.finished:
            self.close()

    def close(self) -> None:
        if self.ended or os.getpid() != self._pid:
            return
        self._closing = True
        self._wake()
        if self.established and self._socket is not None:
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
        self._end(CANCELLED)

    def _run(self) -> None:
        reply: bytes | Failure = _CRASHED
        try:
            reply = self._dial()
        finally:
            try:
                self._loop.call_soon_threadsafe(self.post, lambda: self._adopt(reply))
            except RuntimeError:  # the loop is closed
                self._closing = True
            if self._closing and not self.established:  # the loop may not run again
                self._close_socket()

    def _adopt(self, reply: bytes | Failure) -> None:
        """Take over from the thread, which has finished dialing."""
        self._thread.join(_JOIN_TIMEOUT)
        self._wakeup = None
        if isinstance(reply, Failure):
            self._end(reply)
        elif (sock := self._socket) is not None and not self.ended:
            self._loop.add_reader(sock.fileno(), self.post, lambda: self._read(sock))
            self.established = True
            self.wire.receive_data(reply)

    def _gather(self) -> None:
        """Write after the tasks that are ready have run."""
        if not self._gathering:
            self._gathering = True
            self._loop.call_soon(self.post, self._stop_gathering)

    def _stop_gathering(self) -> None:
        self._gathering = False

    def _flush(self) -> None:
        if (sock := self._socket) is None:
            return
        self._write(sock)
        if self._unsent and not self._awaits_writable:
            self._loop.add_writer(sock.fileno(), self.post, lambda: None)
        elif self._awaits_writable and not self._unsent:
            self._loop.remove_writer(sock.fileno())
        self._awaits_writable = bool(self._unsent)
