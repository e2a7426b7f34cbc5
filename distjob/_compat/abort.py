"""``abort(api=, wait=)`` of 0.1.0, which waited until the async job's mask allowed an abort.

The mask lists the job types that may begin while the async job runs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress

from distjob._compat import warn_deprecated
from distjob._util.validation import Seconds, check_wait
from distjob.errors import JobTimeout
from distjob.rules.status import JobStatus


def warn_abort_arguments() -> None:
    """Warn that the caller passed ``api`` or ``wait`` to ``abort``."""
    warn_deprecated(
        "abort(api=, wait=)",
        'call abort(vm, reason=...); to wait for the mask, call it inside begin(vm, "abort")',
    )


def abort_waiting(
    abort: Callable[[], JobStatus],
    begin: Callable[[], AbstractContextManager[object]],
    wait: Seconds | None,
) -> JobStatus:
    """Call ``abort``. If the mask forbids that, ``begin`` an abort job and call it again."""
    if wait is not None:
        check_wait(wait)
    # JobTimeout means here that the mask does not allow an abort now.
    with suppress(JobTimeout):
        return abort()
    with begin():
        return abort()


async def abort_waiting_async(
    abort: Callable[[], Awaitable[JobStatus]],
    begin: Callable[[], AbstractAsyncContextManager[object]],
    wait: Seconds | None,
) -> JobStatus:
    """Do the same as `abort_waiting`, on asyncio."""
    if wait is not None:
        check_wait(wait)
    with suppress(JobTimeout):
        return await abort()
    async with begin():
        return await abort()
