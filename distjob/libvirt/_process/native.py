"""Reach libvirt's own methods, also after `install` has patched them or a connection was closed."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import cache, partial
from types import ModuleType
from typing import Any, Protocol, TypeAlias, Union

import libvirt

from distjob.libvirt._process import green

ORIGINALS = "_distjob_originals"
"""The attribute of a patched class or module that has libvirt's functions, by name."""
_LOCAL_METHODS = frozenset({"name", "UUIDString", "getURI", "c_pointer"})
"""Methods that the object answers itself, without a request to the daemon."""
_CAPSULE_NAME = b"virConnectPtr"


class _Proxy(Protocol):
    """An object that forwards to one of libvirt's, such as eventlet's ``tpool.Proxy``."""

    def __getattr__(self, name: str, /) -> object: ...


ConnectionLike: TypeAlias = Union[libvirt.virConnect, _Proxy]  # noqa: UP007  the docs mock libvirt
DomainLike: TypeAlias = Union[libvirt.virDomain, _Proxy]  # noqa: UP007  the docs mock libvirt


def unpatched(owner: object, name: str) -> Callable[..., Any]:
    """Return the method of a libvirt object, or function of a module, that acquires no job."""
    # The program's own wrapper of a patched method would call that method again.
    original: Callable[..., Any] | None = getattr(owner, ORIGINALS, {}).get(name)
    if original is None:
        found: Callable[..., Any] = getattr(owner, name)
        return found
    return original if isinstance(owner, ModuleType) else partial(original, owner)


def raw_of(value: object) -> Any:
    """Return the libvirt object behind a `Direct` or a ``tpool.Proxy``, or else ``value``."""
    return value.raw if isinstance(value, Direct) else green.without_proxy(value)


def direct(value: object) -> Any:
    """Return a `Direct` for a domain or a connection, and any other value unchanged."""
    if isinstance(value, Direct):
        return value
    raw = raw_of(value)
    return Direct(raw) if isinstance(raw, libvirt.virDomain | libvirt.virConnect) else value


class Direct:
    """A domain or a connection for distjob's own calls.

    Its methods acquire no job, and do not block other greenlets. The connection of a domain keeps
    working after ``close()``, as the domain does. Domains and connections in results are `Direct`.
    """

    def __init__(
        self, raw: libvirt.virDomain | libvirt.virConnect, domain: libvirt.virDomain | None = None
    ) -> None:
        self.raw = raw
        self._domain = domain
        """For a connection, a ``virDomain`` that keeps it open."""
        self._reference: libvirt.virConnect | None = None
        """For a connection without a domain, a second object that keeps it open."""

    def connect(self) -> Direct:
        """Return the connection of this domain."""
        return Direct(raw_of(self.raw.connect()), self.raw)

    def retained(self) -> Direct:
        """Return this connection for a background call, during which the program may close it."""
        if self._domain is not None or self.raw._o is None:  # noqa: SLF001
            return self
        copy = Direct(self.raw)
        copy._reference = _reference_to(self.raw.c_pointer())
        return copy

    def __getattr__(self, name: str) -> Callable[..., Any]:
        raw = self.raw
        if (self._domain or self._reference) and raw._o is None:  # noqa: SLF001  it was closed
            raw = self._reference or _connection_of(self._domain)
        method = unpatched(raw, name)
        if name in _LOCAL_METHODS:
            return method
        return lambda *args: direct(green.offload(method, *args))


def _connection_of(domain: libvirt.virDomain) -> libvirt.virConnect:
    """Return a new ``virConnect`` for the connection that a ``virDomain`` keeps open.

    ``close()`` makes libvirt-python's object unusable, and it does not expose virDomainGetConnect.
    """
    get_connect, _, _ = _c_functions()
    return _reference_to(get_connect(domain.c_pointer()))


def _reference_to(pointer: int) -> libvirt.virConnect:
    _, add_reference, new_capsule = _c_functions()
    if not pointer or add_reference(pointer) != 0:
        raise libvirt.libvirtError("virConnectRef() failed")
    return libvirt.virConnect(new_capsule(pointer, _CAPSULE_NAME, None))


@cache
def _c_functions() -> tuple[Any, Any, Any]:
    library, pointer = ctypes.CDLL(libvirt.libvirtmod.__file__), ctypes.c_void_p
    capsule_type = ctypes.PYFUNCTYPE(ctypes.py_object, pointer, ctypes.c_char_p, pointer)
    return (
        ctypes.CFUNCTYPE(pointer, pointer)(("virDomainGetConnect", library)),
        ctypes.CFUNCTYPE(ctypes.c_int, pointer)(("virConnectRef", library)),
        capsule_type(("PyCapsule_New", ctypes.pythonapi)),
    )
