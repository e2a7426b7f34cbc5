"""`crash`: stop a client as a kill would, for the tests of programs that use distjob."""
# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
from contextlib import ExitStack, nullcontext
from typing import TYPE_CHECKING, Any, NoReturn, overload

from distjob._clients.base import BaseClient
from distjob.errors import BackendUnavailable, BadRequest

if TYPE_CHECKING:
    from distjob.aio import AsyncClient
    from distjob.sync.client import Client

_REASON = "the client was stopped by distjob.testing.crash"


@overload
def crash(client: Client, *, expire: bool = True) -> None: ...
@overload
def crash(client: AsyncClient, *, expire: bool = True) -> asyncio.Task[None]: ...
def crash(client: Any, *, expire: bool = True) -> asyncio.Task[None] | None:
    """Stop a client as if its process had been killed. This works on every store.

    The client ends and detaches no job, and calls no further callback or hook. Its leases are lost,
    and its calls raise ClientClosed. Your own threads and tasks keep running.

    Args:
        client: A blocking or an asyncio client. It is closed afterwards.
        expire: End the session now, as if the TTL had passed. With False, or if the store is
            unreachable, the jobs look alive to other clients until the store ends the session.

    Returns:
        None for a blocking client. For an asyncio client, a task that you must await.

    Raises:
        BadRequest: ``client`` is not a client.
    """
    if not isinstance(client, BaseClient):
        raise BadRequest(f"crash takes a Client or an AsyncClient, got {type(client).__name__}")
    connections: Any = client._router.opened()
    with ExitStack() as locks:  # all shards stop at once, so that none reacts to another's loss
        for connection in connections:
            connection.runner.check_process()
            locks.enter_context(getattr(connection.runner, "lock", nullcontext()))
        for connection in connections:
            runner, state = connection.runner, connection.state
            runner._io.store, runner.hooks = _DisconnectedStore(connection.store, expire), ()
            state.set_deadline = lambda _: None  # ending the session may need a new connection
            state.close()
            if state.session is not None:
                state.lose_session(state.session, _REASON)
            state.outbox.take_callbacks()
    closing = client.close()  # type: ignore[attr-defined]  # it ends the sessions that were lost
    return None if closing is None else asyncio.create_task(closing)


class _DisconnectedStore:
    """Refuses every request of the protocol. With ``expire``, it still lets sessions end."""

    def __init__(self, store: Any, expire: bool) -> None:
        self.interrupt = store.interrupt
        self.close_session = store.close_session if expire else self._refuse

    def __getattr__(self, _name: str) -> Any:
        return self._refuse

    def _refuse(self, *_args: object) -> NoReturn:
        raise BackendUnavailable(_REASON)
