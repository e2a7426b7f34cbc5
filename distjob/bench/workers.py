"""Start the worker processes of a measurement, and make sure that they exit.

Workers are forked by multiprocessing's fork server, which has already imported their modules, so
they start quickly. They block SIGINT: Ctrl-C reaches only the parent, which then stops them. A
worker exits by itself if its parent is killed.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection, wait
from types import TracebackType
from typing import Any, NamedTuple, Self

from distjob._util import clock
from distjob.bench.comparison import MeasurementFailed

REPLY_TIMEOUT = 120.0
"""The default number of seconds to wait for a message from every worker."""
_EXIT_TIMEOUT = 10.0
"""Seconds that workers get to clean up before they are killed."""


class _Failure(NamedTuple):
    """The message that a worker sends instead of a result when it has raised an exception."""

    text: str


class WorkerPool:
    """One process for each item of ``worker_args``, running ``target(pipe, *args)``.

    A worker communicates with the parent through ``pipe.send`` and ``pipe.recv``. Leaving the
    ``with`` block stops all workers.
    """

    def __init__(self, target: Callable[..., None], worker_args: Iterable[Sequence[Any]]) -> None:
        context = multiprocessing.get_context("forkserver")
        self._pipes: list[Connection] = []
        self._processes: list[Any] = []
        with _worker_environment():
            try:
                for args in worker_args:
                    pipe, child_pipe = context.Pipe()
                    self._pipes.append(pipe)
                    process = context.Process(
                        target=_worker_main, args=(target, child_pipe, args), daemon=True
                    )
                    process.start()
                    child_pipe.close()
                    self._processes.append(process)
            except BaseException:
                self.__exit__(None, None, None)
                raise

    def receive_all(self, timeout: float = REPLY_TIMEOUT) -> list[Any]:
        """Return the next message from each worker, in the order of the workers.

        Raises:
            MeasurementFailed: A worker failed, died, or sent nothing within ``timeout`` seconds.
        """
        deadline = clock.monotonic() + timeout
        replies: dict[Connection, Any] = {}
        while len(replies) < len(self._pipes):
            pending = [pipe for pipe in self._pipes if pipe not in replies]
            ready = wait(pending, max(0.0, deadline - clock.monotonic()))
            if not ready:
                raise MeasurementFailed(
                    f"{len(pending)} of {len(self._pipes)} workers did not reply in {timeout:g} s"
                )
            for pipe in ready:
                assert isinstance(pipe, Connection)
                replies[pipe] = _receive(pipe)
        return [replies[pipe] for pipe in self._pipes]

    def broadcast(self, message: object) -> None:
        """Send ``message`` to every worker."""
        for pipe in self._pipes:
            pipe.send(message)

    def request_each(self, message: object, timeout: float) -> list[Any]:
        """Send ``message`` to one worker at a time, waiting for each reply. Return the replies.

        Raises:
            MeasurementFailed: A worker failed or died, or all this took over ``timeout`` seconds.
        """
        deadline = clock.monotonic() + timeout
        replies: list[Any] = []
        for pipe in self._pipes:
            pipe.send(message)
            if not pipe.poll(max(0.0, deadline - clock.monotonic())):
                raise MeasurementFailed(
                    f"only {len(replies)} of {len(self._pipes)} workers replied in {timeout:g} s"
                )
            replies.append(_receive(pipe))
        return replies

    def kill(self, index: int) -> None:
        """Send SIGKILL to the worker with this index."""
        self._processes[index].kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Close the pipes, which ends the workers that wait for a message, and kill the rest."""
        for pipe in self._pipes:
            pipe.close()
        deadline = clock.monotonic() + _EXIT_TIMEOUT
        for process in self._processes:
            process.join(max(0.0, deadline - clock.monotonic()))
        for process in self._processes:
            if process.exitcode is None:
                process.kill()
        for process in self._processes:
            process.join()


def preload(*modules: str) -> None:
    """Make the fork server import ``modules`` and all distjob modules that are loaded now.

    This has no effect after the first `WorkerPool` has started.
    """
    distjob_modules = [name for name in sys.modules if name.partition(".")[0].startswith("distjob")]
    multiprocessing.set_forkserver_preload([*distjob_modules, *modules])


@contextmanager
def _worker_environment() -> Iterator[None]:
    """Block SIGINT and disable warnings, for the workers and fork server started in the block."""
    resource_tracker.ensure_running()  # Start it first, because starting it unblocks SIGINT.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    previous_options = sys.warnoptions[:]
    sys.warnoptions[:] = ["ignore"]  # Hide warnings from third-party libraries.
    try:
        yield
    finally:
        sys.warnoptions[:] = previous_options
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _receive(pipe: Connection) -> Any:
    """Return a worker's next message. Raise `MeasurementFailed` if it failed or died."""
    try:
        message = pipe.recv()
    except EOFError:
        raise MeasurementFailed("a benchmark worker process died") from None
    if isinstance(message, _Failure):
        raise MeasurementFailed(message.text)
    return message


def _worker_main(target: Callable[..., None], pipe: Connection, args: Sequence[Any]) -> None:
    """Run ``target`` in a worker process, and report any exception to the parent."""
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    if logging.lastResort:
        # Warnings about delays are expected under contention.
        logging.lastResort.setLevel(logging.ERROR)
    with suppress(EOFError, BrokenPipeError):  # The parent closed the pipe to stop this worker.
        try:
            target(pipe, *args)
        except (EOFError, BrokenPipeError):
            raise
        except Exception as error:  # noqa: BLE001  a third-party library may raise anything
            pipe.send(_Failure(f"{type(error).__name__}: {error}"))


def _exit_with_parent() -> None:
    """Wait until the parent process has exited, then exit immediately."""
    parent = multiprocessing.parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)
