"""Wrap a backend's `Source` as a `distjob.store.AsyncStore` and as a blocking `Store`.

The wrappers add what all backends need: lifecycle checks, buffering of events, reconnection of
feeds, and the translation of `Fault` to distjob's public errors.
"""

from __future__ import annotations

from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from typing import Any, TypeVar

from distjob.backend.identity import Identity, WrongStore
from distjob.backend.inbox import Inbox
from distjob.backend.life import Life
from distjob.backend.listening import Listening
from distjob.backend.source import Fault, Source
from distjob.backend.threads import broken_off
from distjob.backend.world import World, now
from distjob.errors import BackendUnavailable, ConfigError, DistjobError
from distjob.store import (
    AsyncStore,
    Entry,
    Event,
    Gone,
    Guarantees,
    Renewal,
    Reply,
    Settled,
    Versioned,
    Void,
)

T = TypeVar("T")


async def opened(
    connecting: Coroutine[Any, Any, Source],
    world: World,
    ttl: float,
    identity: Identity | None = None,
) -> OpenStore:
    """Wait for a source to connect, open its feeds, and return it as a store.

    After an error, all connections and ``world`` are closed.

    Args:
        connecting: The coroutine that connects and returns the source.
        world: The I/O runtime that the source uses.
        ttl: The session TTL in seconds.
        identity: The namespace identity that the source checks, if any.

    Raises:
        ConfigError: The server cannot be used with these settings.
        BackendUnavailable: The server cannot be reached.
    """
    try:
        store = OpenStore(await told(connecting, connecting=True), world, ttl, identity)
    except BaseException:
        world.close()
        raise
    try:
        await told(store.listening.mend(), connecting=True)
    except BaseException:
        await store.close()
        raise
    return store


class OpenStore:
    """A `distjob.store.AsyncStore` on top of a source. `distjob.store.Store` has the details."""

    def __init__(
        self, source: Source, world: World, ttl: float, identity: Identity | None = None
    ) -> None:
        self._identity = identity
        self.source = source
        self.guarantees: Guarantees = source.guarantees
        self._world = world
        self._ttl = ttl
        self._life = Life(world)
        self._inbox = Inbox()
        # Ping a silent feed after TTL/3, the renewal interval. A connection that died silently then
        # delays a waiter by about as much as its fallback read after TTL/2 would.
        self.listening = Listening(source, world, self._inbox, self._life, ttl / 3)

    async def open_session(self, ttl: float, owner: str) -> str:
        self._life.check()
        await told(self.listening.mend())
        session = await told(self.source.open(ttl, owner))
        self._inbox.begin(session)
        return session

    async def keep_alive(self, session: str) -> Renewal:
        self._life.check()
        alive = await told(self._renew(session))
        if not alive:
            self._inbox.end(session)
        return alive

    async def _renew(self, session: str) -> Renewal:
        try:
            alive = await self.source.renew(session)
        except WrongStore as fault:  # that store may grant this session's jobs to others
            return Void(fault.text)
        if alive and self._identity is not None:
            self._identity.confirm()
        return alive

    async def close_session(self, session: str) -> None:
        self._life.check()
        await told(self.source.end(session))
        self._inbox.end(session)

    async def settle(self, session: str) -> None:
        self._life.check()
        await told(self.source.settle(session))

    async def read(self, vm: str) -> Versioned:
        self._life.check()
        return await told(self.source.read(vm))

    async def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        self._life.check()
        try:  # the same as `told`, without a further coroutine on the ordinary path
            return await self.source.commit(vm, expected, value, author, wake)
        except Fault as fault:
            raise _unavailable(fault) from fault.__cause__

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        self._life.check()
        return await told(self.source.append(vm, line, author))

    async def remaining(self, sessions: Collection[str]) -> Mapping[str, float]:
        self._life.check()
        return await told(self.source.remaining(sessions)) if sessions else {}

    async def receive(self, session: str, timeout: float) -> Sequence[Event]:
        self._life.check()
        return await told(self.listening.hear(session, timeout))

    def interrupt(self) -> None:
        if not self._life.forked:
            self.listening.interrupt()

    async def scan(self) -> AsyncIterator[Entry]:
        entries = self.source.scan()
        while True:
            self._life.check()
            try:
                entry = await told(_next_entry(entries))
            except StopAsyncIteration:
                return
            yield entry

    async def close(self) -> None:
        if not self._life.end():
            return
        try:
            await self.listening.close(self._ttl)
        finally:
            try:
                await told(self.source.let_go())
            finally:
                self._world.close()


def _blocking_method(name: str) -> Callable[..., Any]:
    """Return a blocking method that runs the coroutine method ``name`` of ``self.verbs``."""

    # The names of the variadic parameters are part of the recorded public signatures.
    def run(self: Blocking, *given: Any, **named: Any) -> Any:
        try:
            return now(getattr(self.verbs, name)(*given, **named))
        except DistjobError:
            raise
        except BaseException:
            broken_off()
            raise

    return run


class Blocking:
    """A blocking `distjob.store.Store` on top of the `AsyncStore` ``verbs``.

    ``verbs`` must use the `Threads` runtime, in which coroutines never suspend.
    """

    def __init__(self, verbs: AsyncStore) -> None:
        self.verbs = verbs
        self.guarantees: Guarantees = verbs.guarantees

    open_session = _blocking_method("open_session")
    keep_alive = _blocking_method("keep_alive")
    close_session = _blocking_method("close_session")
    settle = _blocking_method("settle")
    read = _blocking_method("read")
    commit = _blocking_method("commit")
    append = _blocking_method("append")
    remaining = _blocking_method("remaining")
    receive = _blocking_method("receive")
    close = _blocking_method("close")

    def interrupt(self) -> None:
        self.verbs.interrupt()

    def scan(self) -> Iterator[Entry]:
        entries = self.verbs.scan()
        while True:
            try:
                yield now(_next_entry(entries))
            except StopAsyncIteration:
                return


async def _next_entry(entries: AsyncIterator[Entry]) -> Entry:
    return await anext(entries)


async def told(steps: Coroutine[Any, Any, T], *, connecting: bool = False) -> T:
    """Translate errors: await ``steps``, and turn a `Fault` into one of distjob's public errors.

    Args:
        steps: An operation of a source.
        connecting: Whether the store is being opened.

    Returns:
        The result of ``steps``.

    Raises:
        ConfigError: ``connecting`` is true, and the fault is permanent (`Fault.unfit`).
        BackendUnavailable: Any other fault. ``unanswered`` is true if a write may be applied.
    """
    try:
        return await steps
    except Fault as fault:
        if connecting and fault.unfit:
            raise ConfigError(str(fault)) from fault.__cause__
        raise _unavailable(fault) from fault.__cause__


def _unavailable(fault: Fault) -> BackendUnavailable:
    return BackendUnavailable(str(fault), unanswered=fault.made == "unknown", full=fault.full)
