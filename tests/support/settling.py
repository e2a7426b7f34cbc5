"""Commits of many tasks, and settlings among them: for stores on asyncio."""

from __future__ import annotations

import asyncio

from distjob.store import ABSENT, AsyncStore, Committed, Settled


async def commit_among_settlings(store: AsyncStore) -> None:
    """Each commit is made, or said to be overtaken, and then made by sending it again."""
    overtaken = 0

    async def commits(vm: str) -> None:
        nonlocal overtaken
        version = ABSENT
        for turn in range(30):
            reply = await store.commit(vm, version, b"%d" % turn, me, ())
            while isinstance(reply, Settled):
                overtaken += 1
                reply = await store.commit(vm, version, b"%d" % turn, me, ())
            assert isinstance(reply, Committed)
            version = reply.version
        assert (await store.read(vm)).value == b"29"

    async def settles() -> None:
        for _ in range(10):
            await store.settle(me)

    me = await store.open_session(60.0, "me")
    await asyncio.gather(settles(), settles(), *(commits(f"vm-{n}") for n in range(20)))
    assert overtaken
    await store.close()
