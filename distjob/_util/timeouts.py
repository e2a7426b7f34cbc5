"""An `asyncio.timeout` that also works during the cleanup of a cancelled task.

Before Python 3.11.3, a timeout that expires in a task that was cancelled earlier raises
CancelledError instead of TimeoutError, which aborts the cleanup. Debian 12 has Python 3.11.2.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


@asynccontextmanager
async def _backported_timeout(delay: float | None) -> AsyncIterator[asyncio.Timeout]:
    task, limit = asyncio.current_task(), asyncio.timeout(delay)
    if task is None:
        raise RuntimeError("a timeout must be used inside a task")
    cancellations = task.cancelling()
    try:
        async with limit:
            yield limit
    except asyncio.CancelledError as error:
        # The timeout has withdrawn its own request, so a higher count means a new cancellation.
        if limit.expired() and task.cancelling() <= cancellations:
            raise TimeoutError from error
        raise


timeout = _backported_timeout if sys.version_info < (3, 11, 3) else asyncio.timeout
