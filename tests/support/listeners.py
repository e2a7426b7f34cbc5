"""Clients on one memory store that tell listeners what happens to them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from distjob import Client
from distjob.hooks import Event, JobEvent
from distjob.store import Reply
from distjob.testing.memory import MemoryServer, MemoryStore

PATIENCE = 10.0


class Listener:
    """A hook that keeps what it is told, jobs' and others', and can be waited on."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.others: list[Event] = []
        self._changed = threading.Condition()

    def __call__(self, event: Event) -> None:
        with self._changed:
            (self.events if isinstance(event, JobEvent) else self.others).append(event)
            self._changed.notify_all()

    def until(self, kind: type[Event]) -> Any:
        """The first event of this kind, once there is one."""
        self.wait(lambda: self.of(kind))
        return self.of(kind)[0]

    def wait(self, condition: Callable[[], object]) -> None:
        with self._changed:
            assert self._changed.wait_for(condition, PATIENCE), [*self.events, *self.others]

    def of(self, kind: type[Event]) -> list[Any]:
        return [event for event in [*self.events, *self.others] if isinstance(event, kind)]

    @property
    def kinds(self) -> list[type[Event]]:
        return [type(event) for event in self.events]


class OddStore(MemoryStore):
    """Lets a test act while a verb is under way, or when its own thread is to receive."""

    at_commit: Callable[[Callable[[], Reply]], Reply] | None = None
    at_receive: Callable[[], None] | None = None
    at_keep_alive: Callable[[], None] | None = None

    def commit(self, *args: Any) -> Reply:
        if at := self.at_commit:
            self.at_commit = None
            return at(lambda: MemoryStore.commit(self, *args))
        return super().commit(*args)

    def receive(self, *args: Any) -> Any:
        if threading.current_thread() is threading.main_thread() and (at := self.at_receive):
            at()
        return super().receive(*args)

    def keep_alive(self, session: str) -> bool:
        if at := self.at_keep_alive:
            self.at_keep_alive = None
            at()
        return super().keep_alive(session)


class House:
    """A server, and clients with a listener each."""

    def __init__(self) -> None:
        self.server = MemoryServer()
        self.clients: list[Client] = []

    def client(self, name: str, *hooks: Any, **settings: Any) -> tuple[Client, Listener]:
        client, listener, _ = self.odd(name, *hooks, **settings)
        return client, listener

    def odd(self, name: str, *hooks: Any, **settings: Any) -> tuple[Client, Listener, OddStore]:
        listener, store = Listener(), OddStore(self.server)
        client = Client(store, controller=name, hooks=[*hooks, listener], **settings)
        self.clients.append(client)
        return client, listener, store

    def kill(self, client: Client) -> None:
        """End its session behind its back."""
        session = client._state.session
        assert session
        with self.server.changed:
            self.server.close_session(session.id)
