"""The HTTP endpoints that need a bearer token: abort, retry, discard and evict.

Every action is logged with the user's name. Abort and evict also put the name in their reason.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

import msgspec
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse, Response

from distjob._clients.internal import run_on_shard_of_async
from distjob._util import clock
from distjob._util.redact import Secret
from distjob.aio import AsyncClient
from distjob.errors import DistjobError, WrongJob
from distjob.rules.messages import status_title
from distjob.rules.status import JobStatus
from distjob.serve.auth import TokenFile
from distjob.serve.guests import resolve
from distjob.serve.poller import Poller
from distjob.worker.retry import retry

if TYPE_CHECKING:
    from starlette.requests import Request

log = logging.getLogger("distjob.serve")

MAX_BODY_BYTES = 65_536
"""The size limit of a request body, in bytes."""


class Abort(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /v1/abort``."""

    vm: str
    # If set, act only if the VM's async job has this ticket.
    ticket: str | None = None
    reason: str = ""


class Retry(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /v1/retry``."""

    vm: str
    # If set, act only if the VM's async job has this ticket.
    ticket: str | None = None


class Discard(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /v1/discard``."""

    vm: str
    # If set, act only if the VM's async job has this ticket.
    ticket: str | None = None


class Evict(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The body of ``POST /v1/evict``. It names either a VM or a resource."""

    vm: str = ""
    resource: str = ""
    tickets: list[str]
    reason: str = ""
    waiting: list[str] = []
    """The tickets that the user saw in the queue. If one is granted now, nothing is evicted."""

    def __post_init__(self) -> None:
        if bool(self.vm) == bool(self.resource):
            raise ValueError("give the name of either a `vm` or a `resource`")


Body = TypeVar("Body", Abort, Retry, Discard, Evict)


class ActionHandlers:
    """The handlers of the authenticated endpoints. If ``tokens`` is None, they all return 403."""

    def __init__(self, poller: Poller, tokens: TokenFile | None) -> None:
        self._poller = poller
        self._tokens = tokens

    async def current_user(self, request: Request) -> Response:
        """Return the name of the user to whom the request's token belongs."""
        return JSONResponse({"name": self._authenticate(request)})

    async def abort(self, request: Request) -> Response:
        """Ask the VM's async job to stop, or cancel a waiting request with limits."""

        async def action(client: AsyncClient, user: str, body: Abort) -> list[JobStatus]:
            reason = _reason(user, body)
            return [await client.abort(body.vm, ticket=body.ticket, reason=reason)]

        return await self._handle(request, Abort, action)

    async def retry(self, request: Request) -> Response:
        """Give new attempts to the VM's job that was given up."""

        async def action(client: AsyncClient, _: str, body: Retry) -> list[JobStatus]:
            vm, ticket = body.vm, body.ticket
            return [await run_on_shard_of_async(client, vm, lambda state: retry(state, vm, ticket))]

        return await self._handle(request, Retry, action)

    async def discard(self, request: Request) -> Response:
        """End the VM's async job if it has no owner."""

        async def action(client: AsyncClient, _: str, body: Discard) -> list[JobStatus]:
            return [await client.discard(body.vm, ticket=body.ticket)]

        return await self._handle(request, Discard, action)

    async def evict(self, request: Request) -> Response:
        """Evict jobs by ticket, unless one that the user saw waiting has been granted since."""

        async def action(client: AsyncClient, user: str, body: Evict) -> list[JobStatus]:
            kind, name = _target(body)
            status = client.resource if body.resource else client.status
            evict = client.evict_resource if body.resource else client.evict
            for job in (await status(name)).holders if body.waiting else ():
                if job.ticket in body.waiting:
                    change = f"{job.job} of {job.controller} was waiting and holds the {kind} now"
                    raise WrongJob(f"{kind} {name!r}: nothing was evicted: {change}")
            return list(await evict(name, body.tickets, reason=_reason(user, body)))

        return await self._handle(request, Evict, action)

    async def _handle(
        self,
        request: Request,
        body_type: type[Body],
        action: Callable[[AsyncClient, str, Body], Awaitable[list[JobStatus]]],
    ) -> Response:
        """Authenticate the request, parse its body, run ``action``, and log the result."""
        user = self._authenticate(request)
        body = await _parse_body(request, body_type)
        client = await self._poller.current_client()
        if body.vm:  # a job's label must not select the VM, because any program can set it
            body.vm = await resolve(client, body.vm)
        kind, name = _target(body)
        description = f"{body_type.__name__.lower()} on {kind} {name!r} by {user}"
        try:
            jobs = await action(client, user, body)
        except DistjobError as error:
            log.warning("%s failed: %s", description, error)
            raise
        affected = ", ".join(map(_describe, jobs))
        log.warning("%s: %s", description, affected or "none")
        now = clock.wall()
        data = msgspec.to_builtins(jobs)
        return JSONResponse({"by": user, "now": now, "jobs": data})

    def _authenticate(self, request: Request) -> str:
        """Return the user's name, or raise HTTPException with status 401 or 403."""
        if self._tokens is None:
            raise HTTPException(403, "this server is read-only: it was started without --tokens")
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        scheme, token = Secret(scheme), Secret(token.strip())  # a client may omit the scheme
        user = self._tokens.user_for(token) if scheme.lower() == "bearer" else None
        if user is None:
            if token:
                log.warning("invalid token in a request to %s", request.url.path)
            text = "the token is missing or invalid; send Authorization: Bearer TOKEN"
            raise HTTPException(401, text, {"www-authenticate": 'Bearer realm="distjob"'})
        return user


def _describe(job: JobStatus) -> str:
    operation = f" for operation {job.reservation.operation!r}" if job.reservation else ""
    return f"{status_title(job)} of {job.controller}{operation}"


def _target(body: Abort | Retry | Discard | Evict) -> tuple[str, str]:
    """Return the kind and the name of what the request acts on."""
    if isinstance(body, Evict) and body.resource:
        return "resource", body.resource
    return "VM", body.vm


def _reason(user: str, body: Abort | Evict) -> str:
    return f"{user}: {body.reason}" if body.reason else f"asked by {user}"


async def _parse_body(request: Request, body_type: type[Body]) -> Body:
    """Decode the JSON body. Raises HTTPException with status 400, 413 or 415."""
    raw = b""
    async for chunk in request.stream():
        raw += chunk
        if len(raw) > MAX_BODY_BYTES:
            raise HTTPException(413, f"the request body is larger than {MAX_BODY_BYTES} bytes")
    if request.headers.get("content-type", "").partition(";")[0] != "application/json":
        raise HTTPException(415, "the request body must be JSON, with type application/json")
    try:
        return msgspec.json.decode(raw, type=body_type)
    except msgspec.DecodeError as error:
        raise HTTPException(400, f"invalid request body: {error}") from None
