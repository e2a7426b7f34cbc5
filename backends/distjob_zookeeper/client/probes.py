"""Queries single servers with the command ``srvr``, and finds out why a connection failed.

kazoo reports most failures as a closed connection: a server without a majority, a proxy without a
server, and TLS on only one side. A probe tells them apart. It sends no credentials other than the
client's certificate, and goes only to the configured servers. All functions block.
"""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from distjob.backend._net.names import Address, Answer, Host, as_host, explain_lookup
from distjob.backend._net.tls import ALERT, Cause, TlsDiagnosis, speaks_tls
from distjob.backend._net.tls_setup import wrap_socket
from distjob.backend.transport import proxy_outage
from distjob_zookeeper.faults import CLOSED_BY_SERVER_ADVICE, UNREACHABLE_ADVICE
from distjob_zookeeper.settings import format_address

if TYPE_CHECKING:
    from kazoo.client import KazooClient

NOT_SERVING = "the server is not serving requests"
"""The cause for a server that runs without a leader."""
_BRIEF_TIMEOUT = 0.2
"""Seconds for a probe that must not noticeably delay the report of a silent ensemble."""
_MAX_RESPONSE_BYTES = 4096
_TLS = TlsDiagnosis(
    "zookeeper",
    names="zookeeper.hosts",
    turn_on="set zookeeper.tls to true, or use the servers' clientPort",
    turn_off="use the servers' secureClientPort in zookeeper.hosts, or set zookeeper.tls to false",
)


class Server(NamedTuple):
    """One address of an entry in ``zookeeper.hosts``."""

    name: str
    """The configured host, which the server's certificate must name."""
    address: tuple[str, int]

    def __str__(self) -> str:
        host, port = self.address
        return format_address((self.name, port)) + ("" if host == self.name else f" ({host})")


def list_servers(client: KazooClient) -> list[Server]:
    """Return one `Server` for each address of each configured host.

    The client must have been connected. If a host has both IPv4 and IPv6 addresses, only those in
    the family of the client's connection are listed. A name that cannot be resolved is listed as
    it is.
    """
    uses_ipv6 = client.handler.transport.family == socket.AF_INET6
    servers = []
    for (host, port), answer in _resolve(client).items():
        found = _servers(host, answer) if isinstance(answer, list) else [Server(host, (host, port))]
        servers += [server for server in found if (":" in server.address[0]) == uses_ipv6] or found
    return servers


def query(client: KazooClient, server: Server, timeout: float, command: bytes = b"srvr") -> str:
    """Return the response to ``command``; empty if the server closes instead. Raises OSError."""
    names = ("use_ssl", "ca", "certfile", "keyfile", "keyfile_password")
    tls = {name: getattr(client, name) for name in (*names, "verify_certs", "check_hostname")}
    with client.handler.connect(server.address, server.name, timeout, **tls) as sock:
        return _exchange(sock, timeout, command)


def diagnose(client: KazooClient, timeout: float) -> Cause | None:
    """Probe all servers, and return why they cannot be used; None if no fault was found.

    A cause is permanent if an operator must change something. The result is permanent only if
    every entry of ``zookeeper.hosts`` has such a cause: one server that recovers is enough to
    connect.
    """
    causes = {
        host: _diagnose_host(client, host, answer, timeout)
        for host, answer in _resolve(client).items()
    }
    found = {host: cause for host, cause in causes.items() if cause}
    if not found:
        return None
    texts = {cause.text for cause in found.values()}
    if len(texts) > 1 or len(found) < len(causes):
        texts = {f"{format_address(host)}: {cause.text}" for host, cause in found.items()}
    return Cause(
        "; ".join(sorted(texts)),
        max(found.values(), key=lambda cause: cause.permanent).advice,
        permanent=all(cause and cause.permanent for cause in causes.values()),
    )


def has_running_server(client: KazooClient) -> bool:
    """Return whether any server answers as ZooKeeper at once, with or without a leader."""
    for (host, _), answer in _resolve(client).items():
        for server in _servers(host, answer) if isinstance(answer, list) else ():
            with suppress(OSError):
                if _is_zookeeper(query(client, server, _BRIEF_TIMEOUT)):
                    return True
    return False


def _resolve(client: KazooClient) -> dict[tuple[str, int], Answer]:
    """Return the addresses of each configured host, or the error of its lookup."""
    return dict(zip(client.hosts, client.handler.resolve(client.hosts), strict=True))


def _servers(host: str, addresses: list[Address]) -> list[Server]:
    return [Server(host, as_host(address)) for address in addresses]


def _diagnose_host(client: KazooClient, host: Host, answer: Answer, timeout: float) -> Cause | None:
    """Return the most specific cause among the addresses of one host."""
    if isinstance(answer, Exception):
        return explain_lookup(host, answer, "zookeeper.hosts")
    servers = _servers(host[0], answer)
    causes = [cause for server in servers if (cause := _diagnose_server(client, server, timeout))]
    # A name such as localhost often has a second address at which nothing listens.
    return max(causes, key=lambda c: (c.permanent, c.advice != UNREACHABLE_ADVICE), default=None)


def _diagnose_server(client: KazooClient, server: Server, timeout: float) -> Cause | None:
    tls = bool(client.handler.tls or client.use_ssl)
    try:
        # The newline is a fifth byte: a TLS port rejects plain text only after it has read five
        # bytes, the length of a TLS record header.
        response = query(client, server, timeout, b"srvr" if tls else b"srvr\n")
    except ssl.SSLError as error:
        if cause := _TLS.explain(error):
            return cause
        response = ""
    except (ConnectionResetError, BrokenPipeError):
        response = ""
    except OSError as error:
        return Cause(f"cannot connect ({error.strerror or 'no answer'})", UNREACHABLE_ADVICE)
    if outage := proxy_outage(response.encode()):
        return Cause(*outage)
    if "not currently serving" in response:
        advice = "it is starting or has no majority; check that the other servers are up"
        return Cause(NOT_SERVING, advice)
    if _is_zookeeper(response):
        return None
    if response and not response.encode().startswith(ALERT):
        text = f"the server is not ZooKeeper: it answers {response[:20]!r}"
        return Cause(text, "use the servers' clientPort in zookeeper.hosts", permanent=True)
    return _diagnose_closed(server, timeout, tls=tls)


def _diagnose_closed(server: Server, timeout: float, *, tls: bool) -> Cause:
    """Explain a close without a response: try plain text if ``tls`` is true, and TLS otherwise."""
    with suppress(OSError), socket.create_connection(server.address, timeout) as sock:
        if tls and _is_zookeeper(_exchange(sock, timeout)):
            return _TLS.mismatch(server_uses_tls=False)
        if not tls and speaks_tls(lambda context: wrap_socket(context, sock).close()):
            return _TLS.mismatch(server_uses_tls=True)
    return Cause("the connection was closed without a response", CLOSED_BY_SERVER_ADVICE)


def _is_zookeeper(response: str) -> bool:
    # ZooKeeper answers "not in the whitelist" if its 4lw.commands.whitelist omits the command.
    return "zookeeper" in response.lower() or "not in the whitelist" in response


def _exchange(sock: Any, timeout: float, command: bytes = b"srvr") -> str:
    """Send ``command`` and return the response. Raises OSError if none arrives."""
    sock.settimeout(timeout)
    with suppress(OSError):  # the server may have sent a TLS alert and closed; the read reports it
        sock.sendall(command)
    response = sock.recv(_MAX_RESPONSE_BYTES)
    with suppress(OSError):
        while 0 < len(response) < _MAX_RESPONSE_BYTES and (part := sock.recv(_MAX_RESPONSE_BYTES)):
            response += part
    return str(response.decode(errors="replace"))
