"""A check for asyncio stores: concurrent commits while their session is being settled."""

from __future__ import annotations

import asyncio

from distjob.store import ABSENT, AsyncStore, Committed, Settled


async def commit_while_settling(store: AsyncStore) -> None:
    """Check that each commit succeeds, or returns `Settled` and succeeds when it is resent."""
    settled_count = 0  # The number of commits that returned Settled.

    async def commit_repeatedly(vm: str) -> None:
        nonlocal settled_count
        version = ABSENT
        for number in range(30):
            reply = await store.commit(vm, version, b"%d" % number, session, ())
            while isinstance(reply, Settled):
                settled_count += 1
                reply = await store.commit(vm, version, b"%d" % number, session, ())
            assert isinstance(reply, Committed)
            version = reply.version
        assert (await store.read(vm)).value == b"29"

    async def settle_repeatedly() -> None:
        for _ in range(10):
            await store.settle(session)

    session = await store.open_session(60.0, "me")
    await asyncio.gather(
        settle_repeatedly(), settle_repeatedly(), *(commit_repeatedly(f"vm-{n}") for n in range(20))
    )
    assert settled_count
    await store.close()
