"""Access to PostgreSQL, whose address comes from PGHOST and the other variables of libpq."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from psycopg import AsyncConnection
from psycopg.rows import namedtuple_row

from distjob import Slot, StaleToken, aio

# A frozen holder loses its row locks. LOCAL keeps the setting from other users of a pooler.
TIMEOUT = "SET LOCAL idle_in_transaction_session_timeout = '5s'"
RAISE_MARKS = """INSERT INTO marks VALUES (%s, %s, %s, %s, %s)
ON CONFLICT (kind, name) DO UPDATE SET
    sync_mark = greatest(marks.sync_mark, excluded.sync_mark),
    agent_mark = greatest(marks.agent_mark, excluded.agent_mark),
    async_mark = greatest(marks.async_mark, excluded.async_mark)
RETURNING sync_mark, agent_mark, async_mark"""


async def read(query: str, *values: object) -> Any:
    """Return the first row of a query, or None."""
    async with await AsyncConnection.connect(autocommit=True, row_factory=namedtuple_row) as db:
        return await (await db.execute(query, values)).fetchone()


@asynccontextmanager
async def fenced(lease: aio.Lease) -> AsyncIterator[Any]:
    """Yield the cursor of a transaction. Raise StaleToken if the VM has a newer holder."""
    fence = lease.fence
    async with await AsyncConnection.connect(row_factory=namedtuple_row) as db:
        db.prepare_threshold = None  # PgBouncer before 1.21 cannot share prepared statements
        await db.execute(TIMEOUT)
        cursor = await db.execute(RAISE_MARKS, ("vm", lease.vm, *fence.floors.values()))
        if fence.passed(dict(zip(Slot, await cursor.fetchone(), strict=True))):
            raise StaleToken(f"{lease.vm} has a newer holder", vm=lease.vm, token=fence.token)
        yield cursor
