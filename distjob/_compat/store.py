"""Adapters for stores written for 0.1.0, which have neither ``append`` nor ``settle``.

``append`` is a compare-and-set loop.

``settle`` must make sure that a commit whose reply was lost can't be applied later. Often a read
proves that. Otherwise only the end of the session does. Closing the session would free the
client's other jobs while their leases are still valid, which allows two holders. So the adapter
stops renewing the session and lets it expire. To the client this looks like a network partition:
its leases expire before the store frees their jobs.

``author`` is the session that writes. ``expected`` is the version that the VM's record must have
for a commit to apply.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from distjob._compat import warn_deprecated
from distjob.backend._forwarding import ForwardingStore, forwarded
from distjob.backend.appending import appended
from distjob.errors import BackendUnavailable, RecordError
from distjob.store import (
    ABSENT,
    AsyncStore,
    Committed,
    Entry,
    Event,
    Gone,
    Guarantees,
    Renewal,
    Reply,
    Settled,
    Stale,
    Store,
    Versioned,
)


def adapt(store: Any) -> Store:
    """Warn, and return a `Store` for a blocking store of 0.1.0."""
    _warn(store)
    return StoreAdapter(store)


def adapt_async(store: Any) -> AsyncStore:
    """Warn, and return an `AsyncStore` for an asyncio store of 0.1.0."""
    _warn(store)
    return AsyncStoreAdapter(store)


def _warn(store: object) -> None:
    warn_deprecated(
        f"a store without append() and settle() ({type(store).__name__})",
        "implement both, see distjob.store.Store; until then a lost reply can cost the session",
    )


@dataclass(eq=False)
class _InDoubt:
    """A commit that got no reply."""

    session: str
    vm: str
    expected: int
    value: bytes | None
    # Set when `settle` fails. The session is then not renewed until the commit is resolved.
    blocks_renewal: bool = False


class AsyncStoreAdapter:
    """An `AsyncStore` on top of an asyncio store of 0.1.0. Other attributes are the store's."""

    def __init__(self, store: Any) -> None:
        self.wrapped = store
        self._store = cast("AsyncStore", store)
        self.guarantees: Guarantees = store.guarantees
        # StoreAdapter uses this from several threads: add, discard and copy are atomic.
        self._in_doubt: set[_InDoubt] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)

    async def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        try:
            return await self._store.commit(vm, expected, value, author, wake)
        except RecordError:
            raise
        except BaseException as error:  # a cancelled commit may be applied, too
            # ``unanswered`` means that the request may have reached the store.
            if not isinstance(error, BackendUnavailable) or error.unanswered:
                self._in_doubt.add(_InDoubt(author, vm, expected, value))
            raise

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        current: Versioned | Stale = await self._store.read(vm)
        while current.value is not None:
            value = appended(current.value, current.version, line)
            reply = await self.commit(vm, current.version, value, author, ())
            if isinstance(reply, Committed):
                return Versioned(reply.version, value)
            if not isinstance(reply, Stale):
                return cast("Gone", reply)
            current = reply
        if await self._has_ended(author):
            return Gone(frozenset({author}))
        return Versioned(ABSENT, None)

    async def settle(self, session: str) -> None:
        commits = self._commits_in_doubt(session)
        if not await self._resolve(commits):
            for commit in commits:
                commit.blocks_renewal = True
            raise _unresolved()

    async def keep_alive(self, session: str) -> Renewal:
        commits = self._commits_in_doubt(session)
        if any(commit.blocks_renewal for commit in commits) and not await self._resolve(commits):
            raise _unresolved()
        return await self._store.keep_alive(session)

    async def close_session(self, session: str) -> None:
        await self._store.close_session(session)
        self._in_doubt.difference_update(self._commits_in_doubt(session))

    def _commits_in_doubt(self, session: str) -> list[_InDoubt]:
        return [commit for commit in self._in_doubt.copy() if commit.session == session]

    async def _resolve(self, commits: Sequence[_InDoubt]) -> bool:
        """Forget the commits that can't be applied any more; return whether that is all of them."""
        for commit in commits:
            # Equal commits can't be told apart: the value would prove only that one was applied.
            unique = sum((c.vm, c.value) == (commit.vm, commit.value) for c in commits) == 1
            if await self._is_final(commit, unique=unique) or await self._has_ended(commit.session):
                self._in_doubt.discard(commit)
        return self._in_doubt.isdisjoint(commits)

    async def _is_final(self, commit: _InDoubt, *, unique: bool) -> bool:
        """Return whether a read proves that ``commit`` was applied, or never will be."""
        try:
            current = await self._store.read(commit.vm)
        except RecordError:
            return False
        if commit.expected != ABSENT:
            return current.version != commit.expected  # versions are never used twice
        # ABSENT matches again whenever the VM is idle, so only the commit's own value is proof.
        return unique and commit.value is not None and current.value == commit.value

    async def _has_ended(self, session: str) -> bool:
        return (await self._store.remaining((session,)))[session] <= 0

    async def open_session(self, ttl: float, owner: str) -> str:
        return await self._store.open_session(ttl, owner)

    async def read(self, vm: str) -> Versioned:
        return await self._store.read(vm)

    async def remaining(self, sessions: Collection[str]) -> Mapping[str, float]:
        return await self._store.remaining(sessions)

    async def receive(self, session: str, timeout: float) -> Sequence[Event]:
        return await self._store.receive(session, timeout)

    def interrupt(self) -> None:
        self._store.interrupt()

    def scan(self) -> AsyncIterator[Entry]:
        return self._store.scan()

    async def close(self) -> None:
        await self._store.close()


def _unresolved() -> BackendUnavailable:
    return BackendUnavailable(
        "a commit got no reply and this store has no settle(): the session is left to expire"
    )


class _Awaitable:
    """Presents the methods of a blocking store as coroutines that never suspend."""

    def __init__(self, store: Any) -> None:
        self.guarantees = store.guarantees
        self._store = store

    def __getattr__(self, name: str) -> Callable[..., Any]:
        async def call(*args: Any) -> Any:
            return getattr(self._store, name)(*args)

        return call


class StoreAdapter(ForwardingStore):
    """A `Store` on top of a blocking store of 0.1.0. Other attributes are the store's."""

    def __init__(self, store: Any) -> None:
        self.wrapped = store
        self._store = cast("Store", store)
        super().__init__(AsyncStoreAdapter(_Awaitable(store)))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)

    append = forwarded("append")
    settle = forwarded("settle")

    @property
    def read_stage(self) -> Any:  # type: ignore[override]
        """The store's own method, so that a store without it is recognized."""
        return self.wrapped.read_stage

    def interrupt(self) -> None:
        self._store.interrupt()

    def scan(self) -> Iterator[Entry]:
        return self._store.scan()
