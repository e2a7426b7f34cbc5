"""A live migration whose connections pass through proxies, which can interrupt it at each phase."""

from __future__ import annotations

import socket
import struct
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from support.fixtures.hosts import HookedHost
from support.servers import require_libvirt

CALLS = {302: "begin", 303: "prepare", 305: "perform", 306: "finish", 307: "confirm"}
"""The calls of a migration, by their numbers in libvirt's remote_protocol.x."""
COPY = "copy"
"""The moment at which the source is sending memory."""
MOMENTS = (*(f"{call} {half}" for call in CALLS.values() for half in ("call", "reply")), COPY)
PEER_MOMENTS = tuple(each for each in MOMENTS if each.startswith(("prepare", "finish", COPY)))
"""In a peer-to-peer migration, only these calls use a connection."""
FULL_SPEED = 10_000
"""A bandwidth in MiB/s."""
_HEADER = struct.Struct(">IIIiiII")  # length, program, version, procedure, type, serial, status
_REMOTE_PROGRAM = 0x20008086


class Interruption(NamedTuple):
    """At ``moment``, call ``action``. Then cut the connections, or pass the message on."""

    moment: str
    cut: bool = True
    action: Callable[[], object] = lambda: None


def migrate(
    vm: str,
    source: HookedHost,
    target: HookedHost,
    interruption: Interruption | None = None,
    *,
    peer_to_peer: bool = True,
    live: bool = True,
    flags: int = 0,
    **overrides: object,
) -> None:
    """Migrate the guest with new connections. Raises libvirtError.

    ``overrides`` are libvirt's migration parameters.
    """
    libvirt = require_libvirt()
    slow = interruption is not None and interruption.moment == COPY
    parameters = {"migrate_uri": target.migration_uri(), "bandwidth": 1 if slow else FULL_SPEED}
    parameters |= overrides
    flags |= (libvirt.VIR_MIGRATE_LIVE if live else 0) | libvirt.VIR_MIGRATE_UNSAFE
    with ExitStack() as stack:
        proxies = stack.enter_context(closing(_Proxies(interruption)))
        near = source.uri if peer_to_peer else proxies.uri(source)
        domain = stack.enter_context(connected(near)).lookupByUUIDString(vm)
        if slow:
            stack.enter_context(_watching_copy(vm, source, proxies))
        if peer_to_peer:
            flags |= libvirt.VIR_MIGRATE_PEER2PEER
            domain.migrateToURI3(proxies.uri(target), parameters, flags)
        else:
            domain.migrate3(stack.enter_context(connected(proxies.uri(target))), parameters, flags)


@contextmanager
def connected(uri: str) -> Iterator[object]:
    """Yield a new connection. Closing it does not fail if the daemon has gone."""
    libvirt = require_libvirt()
    connection = libvirt.open(uri)
    try:
        yield connection
    finally:
        with suppress(libvirt.libvirtError):
            connection.close()


@contextmanager
def _watching_copy(vm: str, source: HookedHost, proxies: _Proxies) -> Iterator[None]:
    done = threading.Event()

    def watch() -> None:
        with suppress(require_libvirt().libvirtError), connected(source.uri) as conn:
            domain = conn.lookupByUUIDString(vm)
            while not done.wait(0.05):
                if domain.jobInfo()[4]:  # the bytes that were sent
                    proxies.reach(COPY)
                    domain.migrateSetMaxSpeed(FULL_SPEED)
                    return

    (thread := threading.Thread(target=watch)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class _Proxies:
    def __init__(self, interruption: Interruption | None) -> None:
        self._interruption = interruption
        self._sockets: list[socket.socket] = []
        self._files: list[Path] = []
        self._threads: list[threading.Thread] = []

    def uri(self, host: HookedHost) -> str:
        """Return a URI for one connection to ``host``."""
        if self._interruption is None:
            return host.uri
        self._files.append(path := host.daemon.folder / f"p{uuid.uuid4().hex[:8]}")
        self._sockets.append(listener := socket.create_server(str(path), family=socket.AF_UNIX))
        path.chmod(0o666)
        self._spawn(self._accept, listener, host)
        return f"qemu+unix:///session?socket={path}"

    def reach(self, moment: str) -> bool:
        """Interrupt the migration if this is the moment. Return whether it was cut."""
        if moment != self._interruption.moment:
            return False
        self._interruption.action()
        if self._interruption.cut:
            self._cut()
        return self._interruption.cut

    def close(self) -> None:
        self._cut()
        for thread in self._threads:
            thread.join()
        for each in self._sockets:
            each.close()
        for file in self._files:
            file.unlink()

    def _cut(self) -> None:
        for each in self._sockets:
            _shut_down(each)

    def _spawn(self, function: Callable[..., None], *arguments: object) -> None:
        (thread := threading.Thread(target=function, args=arguments, daemon=True)).start()
        self._threads.append(thread)

    def _accept(self, listener: socket.socket, host: HookedHost) -> None:
        with suppress(OSError):  # the migration has ended without a connection
            near, far = listener.accept()[0], socket.socket(socket.AF_UNIX)
            self._sockets += [near, far]
            far.connect_ex(str(host.daemon.folder / "libvirt-sock"))
            self._spawn(self._forward, far, near, "reply")
            self._forward(near, far, "call")

    def _forward(self, source: socket.socket, sink: socket.socket, half: str) -> None:
        with suppress(OSError), source.makefile("rb") as stream:
            while len(header := stream.read(_HEADER.size)) == _HEADER.size:
                length, program, _, procedure, *_ = _HEADER.unpack(header)
                body = stream.read(length - _HEADER.size)
                if program == _REMOTE_PROGRAM and self.reach(f"{CALLS.get(procedure)} {half}"):
                    break
                sink.sendall(header + body)
        _shut_down(source)
        _shut_down(sink)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
