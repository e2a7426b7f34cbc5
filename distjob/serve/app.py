"""The ASGI application: routes, static files, read-only endpoints, and error status codes.

The lists come from the poller's snapshot. A request about one VM reads only that VM from the store.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from datetime import tzinfo
from importlib.resources import files
from itertools import chain
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from distjob._util import clock
from distjob._util.names import check_vm
from distjob.aio import AsyncClient
from distjob.errors import (
    BackendUnavailable,
    BadRequest,
    ClientClosed,
    DistjobError,
    JobTimeout,
    NotOwner,
    OutcomeUnknown,
    QueueFull,
    WrongJob,
)
from distjob.history.display import for_display
from distjob.history.json_form import history_data
from distjob.history.rules import select
from distjob.history.times import parse_period
from distjob.serve.actions import ActionHandlers
from distjob.serve.auth import TokenFile
from distjob.serve.guests import placed_name, read_status, resolve
from distjob.serve.metrics import CONTENT_TYPE, exposition
from distjob.serve.middleware import SecurityMiddleware
from distjob.serve.poller import Poller
from distjob.serve.snapshot import NamespaceSnapshot

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

MAX_STREAMS = 1_000
MAX_READS = 4
"""The number of single VMs that are read at once. Further requests wait."""
_HISTORY_PARAMETERS = ("vm", "since", "at", "tz", "display")
_PAGE_PATHS = {"index.html": "/", "history.html": "/history"}
_MEDIA_TYPES = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}
_ERROR_STATUS_CODES: tuple[tuple[type[DistjobError], int], ...] = (
    (BadRequest, 400),
    (WrongJob, 409),
    (NotOwner, 409),
    (JobTimeout, 409),
    (QueueFull, 409),
    (BackendUnavailable, 503),
    (OutcomeUnknown, 503),
    (ClientClosed, 503),
)


def create_app(
    poller: Poller,
    tokens: TokenFile | None,
    allowed_hosts: Collection[str] | None,
    connection_limit: int = 2 * MAX_STREAMS,
) -> ASGIApp:
    """Build the ASGI application.

    Args:
        poller: The source of the job data.
        tokens: The users who may abort, retry, discard and evict. None makes the server read-only.
        allowed_hosts: The accepted values of the ``Host`` header. None accepts any.
        connection_limit: The server's limit. Event streams leave a quarter for other requests.
    """
    max_streams = min(MAX_STREAMS, connection_limit * 3 // 4)
    events = _EventStreams(poller, max_streams, writable=tokens is not None)
    reads, actions = _ReadHandlers(poller), ActionHandlers(poller, tokens)
    single = VMHandlers(poller)
    routes = [
        Route("/v1/vms", reads.vms),
        Route("/v1/vms/{vm:path}", single.status),
        Route("/v1/resources", reads.resources),
        Route("/v1/history", single.history),
        Route("/v1/history/{vm:path}", single.history),
        Route("/v1/events", events, methods=["GET"]),
        Route("/metrics", reads.metrics),
        Route("/healthz", reads.healthz),
        Route("/readyz", reads.readyz),
        Route("/v1/me", actions.current_user),
        Route("/v1/abort", actions.abort, methods=["POST"]),
        Route("/v1/retry", actions.retry, methods=["POST"]),
        Route("/v1/discard", actions.discard, methods=["POST"]),
        Route("/v1/evict", actions.evict, methods=["POST"]),
        *_static_routes(),
    ]
    for route in routes:
        # A VM's name can contain line breaks, which Starlette's "path" does not match.
        route.path_regex = re.compile(route.path_regex.pattern, re.DOTALL)
    handlers: dict[Any, Callable[[Request, Any], Response]] = {
        HTTPException: lambda _, error: JSONResponse(
            {"error": error.detail}, error.status_code, headers=error.headers
        ),
        DistjobError: lambda _, error: JSONResponse({"error": str(error)}, _status_code(error)),
        # The connection ended within the request body. Without a handler, uvicorn logs a traceback.
        ClientDisconnect: lambda *_: Response(status_code=408),
    }
    return SecurityMiddleware(Starlette(routes=routes, exception_handlers=handlers), allowed_hosts)


def _status_code(error: DistjobError) -> int:
    return next((status for kind, status in _ERROR_STATUS_CODES if isinstance(error, kind)), 500)


def _identity(poller: Poller) -> dict[str, str]:
    """Return the namespace and the kind of store, which the pages show in their header."""
    return {"namespace": poller.namespace, "backend": poller.backend}


def _static_routes() -> list[Route]:
    """Return a route for each file of the web page. The files are read once, here."""
    folder = files("distjob.serve") / "page"
    return [
        _static_route(_PAGE_PATHS.get(file.name, f"/{file.name}"), file.read_bytes(), kind)
        for file in folder.iterdir()
        if (kind := _MEDIA_TYPES.get(file.name.rpartition(".")[2]))
    ]


def _static_route(path: str, content: bytes, kind: str) -> Route:
    """Return a route that serves ``content`` and supports revalidation by ETag."""
    etag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
    headers = {"etag": etag, "cache-control": "no-cache"}

    async def endpoint(request: Request) -> Response:
        if request.headers.get("if-none-match") == etag:
            return Response(status_code=304, headers=headers)
        return Response(content, media_type=kind, headers=headers)

    return Route(path, endpoint)


async def _paced(chunks: Iterable[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks, and let the event loop serve others or notice a disconnect between them."""
    for chunk in chunks:
        yield chunk
        await asyncio.sleep(0)


class _EventStreams:
    """An ASGI endpoint that streams server-sent events: the full snapshot, then each change."""

    def __init__(self, poller: Poller, limit: int, *, writable: bool) -> None:
        self._poller = poller
        self._limit = limit
        self._writable = writable

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._poller.stream_count >= self._limit:
            raise HTTPException(503, f"too many open event streams; the limit is {self._limit}")
        # Count the stream before the first await, or simultaneous requests all pass the check.
        with self._poller.count_stream():
            response = StreamingResponse(
                self._event_frames(), media_type="text/event-stream", headers=_UNBUFFERED
            )
            await response(scope, receive, send)

    async def _event_frames(self) -> AsyncIterator[bytes]:
        hello = {"writable": self._writable, **_identity(self._poller)}
        yield b"event: hello\ndata: " + msgspec.json.encode(hello) + b"\n\n"
        async for update in self._poller.stream():
            async for chunk in _paced(chain([b"data: "], update, [b"\n\n"])):
                yield chunk


class _ReadHandlers:
    """The handlers of the other endpoints that need no token."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller

    async def vms(self, _: Request) -> Response:
        """Return all busy VMs and resources, or status 503 if the store cannot be read."""
        snapshot = await self._snapshot()
        # Revision 0 gives the full state.
        chunks = snapshot.changes_since(0, clock.wall())
        return StreamingResponse(_paced(chunks), media_type="application/json")

    async def resources(self, _: Request) -> Response:
        """Return all busy resources, or status 503 if the store cannot be read."""
        chunks = (await self._snapshot()).all_resources(clock.wall())
        return StreamingResponse(_paced(chunks), media_type="application/json")

    async def metrics(self, _: Request) -> Response:
        """Return the Prometheus metrics."""
        return Response(exposition(self._poller), media_type=CONTENT_TYPE)

    async def healthz(self, _: Request) -> Response:
        """Liveness probe. Always succeeds: restarting the server would not fix a store outage."""
        return PlainTextResponse("ok\n")

    async def readyz(self, _: Request) -> Response:
        """Readiness probe. Returns 503 with the store's state unless the snapshot is current."""
        ready, store = self._poller.ready, self._poller.snapshot.store_state(clock.wall())
        body = {"ready": ready, "store": store, **_identity(self._poller)}
        return JSONResponse(body, 200 if ready else 503)

    async def _snapshot(self) -> NamespaceSnapshot:
        snapshot = await self._poller.fresh_snapshot()
        if snapshot.error:
            raise HTTPException(503, snapshot.error)
        return snapshot


_UNBUFFERED = {"x-accel-buffering": "no"}  # Otherwise nginx would buffer the events.


class VMHandlers:
    """Reads single VMs with the poller's client. Like the other reads, this needs no token."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self._reads = asyncio.Semaphore(MAX_READS)

    async def status(self, request: Request) -> Response:
        """Return one VM, even if it is idle, or status 400 or 503."""
        name = check_vm(request.path_params["vm"])
        async with self._reads:
            client, vm = await self._resolve(name)
            status, placed = await read_status(client, vm), await placed_name(client, vm)
        content = self._poller.snapshot.vm_json(status, placed, clock.wall())
        return Response(content, media_type="application/json")

    async def history(self, request: Request) -> Response:
        """Return a VM's history and the server's time, or status 400 or 503."""
        query = request.query_params
        if unknown := [key for key in query if key not in _HISTORY_PARAMETERS]:
            raise HTTPException(400, f"unknown parameter {unknown[0]!r}; use since, at or tz")
        name = check_vm(request.path_params.get("vm") or query.get("vm", ""))
        since, at = (query.get(key, "").strip() or None for key in ("since", "at"))
        start, end = parse_period(since, at, _zone(query.get("tz", "")))
        async with self._reads:
            client, vm = await self._resolve(name)
            whole = await client.history(vm)
            # Only the history page sends this parameter, which is no part of the API.
            history = select(for_display(whole) if "display" in query else whole, start, end)
            guest = await placed_name(client, vm) or self._poller.snapshot.names.get(vm)
        more = {"name": guest or None, "now": clock.wall()}
        return JSONResponse(msgspec.to_builtins(history_data(history)) | more)

    async def _resolve(self, name: str) -> tuple[AsyncClient, str]:
        """Return the client and the VM that ``name`` means. Labels are those of the last poll."""
        client, snapshot = await self._poller.current_client(), self._poller.snapshot
        if snapshot.error:
            raise HTTPException(503, snapshot.error)
        return client, await resolve(client, name, snapshot.names)


def _zone(name: str) -> tzinfo | None:
    """Return the time zone with this IANA name, or None for the server's own."""
    try:
        return ZoneInfo(name) if name else None
    except (ZoneInfoNotFoundError, ValueError, OSError):
        text = f"tz must be a time zone such as Europe/Berlin or UTC, got {name!r:.60}"
        raise HTTPException(400, text) from None
