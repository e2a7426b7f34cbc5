"""Clients that share one in-memory store and record the events that their hooks receive."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from distjob import Client
from distjob.hooks import Event, JobEvent
from distjob.store import Reply
from distjob.testing.memory import MemoryServer, MemoryStore
from support.sessions import renew_now

TIMEOUT = 10.0


class Listener:
    """A hook that records events: job events in ``events``, all others in ``other_events``."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.other_events: list[Event] = []
        self._changed = threading.Condition()

    def __call__(self, event: Event) -> None:
        with self._changed:
            (self.events if isinstance(event, JobEvent) else self.other_events).append(event)
            self._changed.notify_all()

    def wait_for_event(self, kind: type[Event]) -> Any:
        """Wait for an event of this type, and return the first one."""
        self.wait(lambda: self.of_type(kind))
        return self.of_type(kind)[0]

    def wait(self, condition: Callable[[], object]) -> None:
        with self._changed:
            assert self._changed.wait_for(condition, TIMEOUT), [*self.events, *self.other_events]

    def of_type(self, kind: type[Event]) -> list[Any]:
        return [event for event in [*self.events, *self.other_events] if isinstance(event, kind)]

    @property
    def kinds(self) -> list[type[Event]]:
        return [type(event) for event in self.events]


class InterceptingStore(MemoryStore):
    """A memory store that runs a test's callback in place of, or before, an operation.

    ``at_commit`` replaces the next commit, and receives a function that performs it.
    ``at_keep_alive`` runs before the next keep-alive. ``at_receive`` runs before every receive in
    the main thread.
    """

    at_commit: Callable[[Callable[[], Reply]], Reply] | None = None
    at_receive: Callable[[], None] | None = None
    at_keep_alive: Callable[[], None] | None = None

    def commit(self, *args: Any) -> Reply:
        if callback := self.at_commit:
            self.at_commit = None
            return callback(lambda: MemoryStore.commit(self, *args))
        return super().commit(*args)

    def receive(self, *args: Any) -> Any:
        if threading.current_thread() is threading.main_thread() and (callback := self.at_receive):
            callback()
        return super().receive(*args)

    def keep_alive(self, session: str) -> bool:
        if callback := self.at_keep_alive:
            self.at_keep_alive = None
            callback()
        return super().keep_alive(session)


class Clients:
    """Creates clients on one in-memory server, each with its own `Listener`."""

    def __init__(self) -> None:
        self.server = MemoryServer()
        self.created: list[Client] = []

    def client(self, name: str, *hooks: Any, **settings: Any) -> tuple[Client, Listener]:
        client, listener, _ = self.client_and_store(name, *hooks, **settings)
        return client, listener

    def client_and_store(
        self, name: str, *hooks: Any, **settings: Any
    ) -> tuple[Client, Listener, InterceptingStore]:
        listener, store = Listener(), InterceptingStore(self.server)
        client = Client(store, controller=name, hooks=[*hooks, listener], **settings)
        self.created.append(client)
        return client, listener, store

    def end_session(self, client: Client) -> None:
        """End the client's session in the store, and let the client's next renewal find out."""
        session = client._state.session
        assert session
        with self.server.changed:
            self.server.close_session(session.id)
        renew_now(client)
