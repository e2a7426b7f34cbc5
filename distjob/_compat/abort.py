"""``abort(api=, wait=)`` of 0.1.0, which waited until the async job's mask allowed an abort.

The mask lists the job types that may begin while the async job runs.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from distjob._compat import warn_deprecated
from distjob._util.validation import Seconds, check_wait
from distjob.errors import JobTimeout

if TYPE_CHECKING:
    from distjob import Client, JobStatus
    from distjob.aio import AsyncClient


def warn_abort_arguments() -> None:
    """Warn that the caller passed ``api`` or ``wait`` to ``abort``."""
    warn_deprecated(
        "abort(api=, wait=)",
        'call abort(vm, reason=...); to wait for the mask, call it inside begin(vm, "abort")',
    )


def abort_waiting(
    client: Client, vm: str, *, ticket: str | None, reason: str, api: str, wait: Seconds | None
) -> JobStatus:
    """Request an abort. If the mask forbids it, wait for an abort job and request it again."""
    if wait is not None:
        check_wait(wait)
    # JobTimeout means here that the mask does not allow an abort now.
    with suppress(JobTimeout):
        return client.abort(vm, ticket=ticket, reason=reason)
    with client.begin(vm, "abort", api=api, wait=wait):
        return client.abort(vm, ticket=ticket, reason=reason)


async def abort_waiting_async(
    client: AsyncClient, vm: str, *, ticket: str | None, reason: str, api: str, wait: Seconds | None
) -> JobStatus:
    """Do the same as `abort_waiting`, on asyncio."""
    if wait is not None:
        check_wait(wait)
    with suppress(JobTimeout):
        return await client.abort(vm, ticket=ticket, reason=reason)
    async with client.begin(vm, "abort", api=api, wait=wait):
        return await client.abort(vm, ticket=ticket, reason=reason)
