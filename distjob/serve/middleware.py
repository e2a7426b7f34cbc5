"""Add security headers to every response, and reject requests for unknown host names.

The host check prevents DNS rebinding, in which another site points its own name at this server so
that its scripts can read the responses. A server on a loopback address therefore accepts only
loopback names and the names given with ``--allow-host``.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import JSONResponse

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
SECURITY_HEADERS = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
        " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
        " require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "permissions-policy": "camera=(), geolocation=(), microphone=()",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
}


class SecurityMiddleware:
    """ASGI middleware that adds `SECURITY_HEADERS` and checks the ``Host`` header.

    A host that is not in ``allowed_hosts`` gets status 421. None allows every host.
    """

    def __init__(self, app: ASGIApp, allowed_hosts: Collection[str] | None) -> None:
        self._app = app
        self._allowed_hosts = allowed_hosts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in SECURITY_HEADERS.items():
                    headers[name] = value
                headers.setdefault("cache-control", "no-store")
            await send(message)

        host = _hostname(Headers(scope=scope).get("host", ""))
        if self._allowed_hosts is None or host in self._allowed_hosts:
            await self._app(scope, receive, send_with_headers)
        else:
            text = f"the host name {host!r} is not allowed; add it with --allow-host"
            await JSONResponse({"error": text}, 421)(scope, receive, send_with_headers)


def _hostname(host: str) -> str:
    """Return the name in a ``Host`` header without its port, or "" if the header is invalid."""
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
