"""What a blocking client does in the background: its threads, and how they come to their end.

They know the runner and the store, but not the client: one that nobody has is garbage, and is
closed by them. When the interpreter ends, so are all that are open.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from distjob.drivers import common
from distjob.drivers.blocking import BACKGROUND, Runner, log
from distjob.errors import BackendUnavailable, BadRequest, DistjobError
from distjob.protocol.housekeeping import run_callbacks
from distjob.protocol.shutdown import close
from distjob.store import Store


class Background:
    """The threads of one client."""

    def __init__(self, runner: Runner, store: Store) -> None:
        self._runner = runner
        self._store = store
        self.threads = [
            threading.Thread(target=self._keep, args=(name,), name=name, daemon=True)
            for name in BACKGROUND
        ]
        for thread in self.threads:
            thread.start()
        common.watch(runner.state, self._close_at_exit)

    def refuse_callback(self) -> None:
        """Raises BadRequest in a callback of this client, for whose end closing it waits."""
        if threading.current_thread() in self.threads:
            raise BadRequest(
                "a client can't be closed in a callback of its own, for whose end it waits:"
                " let another thread close it"
            )

    def aside(self, close: Callable[[], None]) -> None:
        """Have ``close`` called in a thread of its own, for which the interpreter waits."""

        def tried() -> None:
            try:
                close()
            except DistjobError as error:
                log.warning("distjob: closing a client has failed: %s", error)

        threading.Thread(target=tried, name="distjob-close").start()

    def close(self) -> None:
        """End the threads, the session with all that it holds, and the store."""
        common.forget(self._runner.state)
        try:
            self._interrupt()
            for thread in self.threads:
                if thread is not threading.current_thread():
                    thread.join()
            self._runner.run(close(self._runner.state))
        finally:
            self._runner.run(run_callbacks(self._runner.state))
            self._runner.state.store_closed = True
            self._store.close()
            self._runner.join()  # a sweep, say, which asks the store in vain from now on

    def drop(self) -> bool:
        """Have a client closed that is garbage; whether it was open. Takes no lock."""
        state = self._runner.state
        if self._runner.forked or state.closing:
            return False
        state.dropped = True
        state.outbox.callback_wakeup.set()
        return True

    def _keep(self, name: str) -> None:
        """A thread. It must never die silently: leases depend on it."""
        state = self._runner.state
        try:
            self._runner.run(BACKGROUND[name](state))
        except BaseException:
            log.exception("distjob: %s has died; all leases of this client are lost", name)
            with self._runner.lock:
                if state.session:
                    state.lose_session(state.session, f"{name} has died, see the log")
                state.close()
            self._runner.run(run_callbacks(state))
            raise
        if state.dropped and not state.closing:
            with self._runner.lock:
                state.close()
            try:
                self.close()
            except DistjobError as error:
                log.warning("distjob: closing a client that is garbage has failed: %s", error)

    def _close_at_exit(self) -> None:
        """The process ends: nobody is waited for but the store, and that not for long."""
        with self._runner.lock:
            self._runner.state.close()
        self._runner.run(close(self._runner.state))

    def _interrupt(self) -> None:
        try:
            self._store.interrupt()
        except BackendUnavailable as error:
            log.info("distjob: closing without waking the background: %s", error)
