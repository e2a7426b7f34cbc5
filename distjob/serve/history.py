"""The endpoint ``GET /v1/history/{vm}``.

The snapshot has only the busy VMs and their present jobs, so each request reads the store.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, tzinfo
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse, Response

from distjob import clock
from distjob.history.json_form import history_data
from distjob.history.rules import select
from distjob.serve.poller import Poller
from distjob.times import parse_period
from distjob.validation import check_vm

if TYPE_CHECKING:
    from starlette.requests import Request

MAX_READS = 4
"""The number of histories that are read at once. Further requests wait."""
_PARAMETERS = ("vm", "since", "at", "tz")


class HistoryHandler:
    """Reads histories with the poller's client. Like the other reads, this needs no token."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._reads = asyncio.Semaphore(MAX_READS)

    async def get(self, request: Request) -> Response:
        """Return a VM's history and the server's time, or status 400 or 503."""
        query = request.query_params
        if unknown := [name for name in query if name not in _PARAMETERS]:
            raise HTTPException(400, f"unknown parameter {unknown[0]!r}; use since, at or tz")
        vm = check_vm(request.path_params.get("vm") or query.get("vm", ""))
        since, at = (query.get(name, "").strip() or None for name in ("since", "at"))
        start, end = parse_period(since, at, _zone(query.get("tz", "")))
        # Not every date is valid as a number, or as a datetime in UTC. `select` applies the rest.
        first = datetime.fromtimestamp(min(max(start, 0), clock.wall()), UTC) if start else None
        async with self._reads:
            snapshot, client = await self._poller.fresh_snapshot(), self._poller.client
            if snapshot.error or client is None:
                raise HTTPException(503, snapshot.error)
            history = select(await client.history(vm, since=first), start, end)
        return JSONResponse(msgspec.to_builtins(history_data(history)) | {"now": clock.wall()})


def _zone(name: str) -> tzinfo | None:
    """Return the time zone with this IANA name, or None for the server's own."""
    try:
        return ZoneInfo(name) if name else None
    except (ZoneInfoNotFoundError, ValueError, OSError):
        text = f"tz must be a time zone such as Europe/Berlin or UTC, got {name!r:.60}"
        raise HTTPException(400, text) from None
