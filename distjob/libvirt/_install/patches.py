"""Replace the methods of libvirt's classes with functions that plan each call, for `install`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cache, partial, wraps
from types import ModuleType
from typing import Any, TypeAlias

import libvirt
import libvirt_qemu

from distjob.errors import BadRequest
from distjob.libvirt._calls import blocks, definitions, proxy, unidentified
from distjob.libvirt._calls.calls import Call, table
from distjob.libvirt._calls.errors import as_libvirt_errors
from distjob.libvirt._calls.plan import Held
from distjob.libvirt._calls.proxy import PlannedCall
from distjob.libvirt._process import green, native
from distjob.rules.jobs import Job

Run: TypeAlias = Callable[[str, native.Direct | None, PlannedCall], Any]
"""Makes a changing call on a VM under its jobs. The domain is None for a call on a connection."""
_Args: TypeAlias = tuple[object, ...]
_Keywords: TypeAlias = dict[str, object]
_Route: TypeAlias = Callable[[object, _Args, _Keywords], object]

_PATCHED = "distjob_patched"
"""The attribute that marks a replacement. Its bound methods and decorators have it too."""

hub = green.Hub()


def patch_libvirt(run: Run) -> None:
    """Route each changing call of libvirt's classes and of ``libvirt_qemu`` through ``run``."""
    definitions.share()
    for class_name in ("virDomain", "virDomainSnapshot", "virDomainCheckpoint"):
        owner = getattr(libvirt, class_name)
        for name, function in list(vars(owner).items()):
            if inspect.isfunction(function) and not name.startswith("_"):
                _patch_row(run, owner, name, table().get((class_name, name)))
    for name, function in list(vars(libvirt_qemu).items()):
        if inspect.isfunction(function) and function.__code__.co_varnames[:1] == ("domain",):
            _patch_row(run, libvirt_qemu, name, table().get(("libvirt_qemu", name)))
    for class_name, name in table():
        if class_name == "virConnect" and hasattr(libvirt.virConnect, name):
            _patch(libvirt.virConnect, name, partial(_on_connection, run, name))
    _patch(libvirt.virDomain, "XMLDesc", _read_xml, is_query=True)
    _prepare_hub_on_open()


def _patch_row(run: Run, owner: type | ModuleType, name: str, row: Call | None) -> None:
    if row is None or row.may_change:
        _patch(owner, name, partial(_on_domain, run, name))
    elif row.may_need_a_job:
        # It waits for libvirt's own job, and must not stop the other greenlets in the meantime.
        _patch(owner, name, partial(_query, getattr(owner, name)), is_query=True)


def _query(
    original: Callable[..., object], target: object, args: _Args, kwargs: _Keywords
) -> object:
    return green.offload(original, target, *args, **kwargs)


def _patch(owner: type | ModuleType, name: str, route: _Route, *, is_query: bool = False) -> None:
    original = getattr(owner, name)
    first = original.__code__.co_varnames[0]

    @wraps(original)
    def patched(*args: object, **kwargs: object) -> object:
        target = args[0] if args else kwargs.get(first)
        if hasattr(target, "_o") and (reverted := proxy.reverted_domain(name, args[1:], kwargs)):
            target = reverted.raw
        if not _has_handle(target) or not _accepts(original, args, kwargs):
            return original(*args, **kwargs)  # it raises before it reaches a guest
        rest = args[1:]
        if not args:
            del kwargs[first]
        if is_query:
            return route(target, rest, kwargs)
        with as_libvirt_errors():
            return hub.run(partial(route, target, rest, kwargs))

    setattr(patched, _PATCHED, True)
    setattr(owner, name, patched)
    # The program may wrap or mock `patched` in its turn, so the owner keeps the original.
    setattr(owner, native.ORIGINALS, {**vars(owner).get(native.ORIGINALS, {}), name: original})


def _has_handle(target: object) -> bool:
    """Return whether ``target`` has a C object. A closed connection or a mock has none."""
    return type(getattr(proxy.unwrap(target), "_o", None)).__name__ == "PyCapsule"


def _accepts(function: Callable[..., object], args: _Args, kwargs: _Keywords) -> bool:
    try:
        _signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


@cache
def _signature(function: Callable[..., object]) -> inspect.Signature:
    return inspect.signature(function, follow_wrapped=False)


def is_patched(function: object) -> bool:
    """Return whether ``function`` is one of the replacements."""
    return hasattr(function, _PATCHED)


def _prepare_hub_on_open() -> None:
    """Notice a monkey-patching that follows `install`, when the program opens a connection."""
    original = libvirt.virConnect.__init__

    @wraps(original)
    def initialize(*args: object, **kwargs: object) -> None:
        original(*args, **kwargs)
        hub.prepare(is_patched)

    libvirt.virConnect.__init__ = initialize


def _on_domain(run: Run, name: str, target: object, args: _Args, kwargs: _Keywords) -> object:
    """Call a method of a domain, snapshot or checkpoint, or a function of ``libvirt_qemu``."""
    raw = proxy.unwrap(target)
    if hasattr(libvirt_qemu, name) and not isinstance(raw, libvirt.virDomain):
        # These functions also take a program's own proxy of a domain.
        raw = proxy.unwrap(raw.connect().lookupByUUIDString(raw.UUIDString()))
    call = proxy.bind_call(raw, name, args, kwargs, Job.MODIFY)
    if not call.changes:
        return call.invoke()
    domain = proxy.domain_of(raw)
    return run(domain.UUIDString(), domain, call)


def _on_connection(
    run: Run, name: str, conn: libvirt.virConnect, args: _Args, kwargs: _Keywords
) -> object:
    bound = inspect.signature(native.unpatched(conn, name)).bind(*args, **kwargs)
    bound.apply_defaults()  # `bound.args` ends at the first parameter without a value
    try:
        vm, call = proxy.plan_on_connection(conn, name, *bound.args)
    except BadRequest:
        if not proxy.takes_image(name):
            return unidentified.call_with_xml(proxy.bound_to(conn, name), *bound.args)
        unidentified.check_arguments(proxy.bound_to(conn, name), *bound.args)
        raise
    return run(vm, None, call)


def _read_xml(domain: libvirt.virDomain, args: _Args, kwargs: _Keywords) -> object:
    call = proxy.bind_call(domain, "XMLDesc", args, kwargs, None)
    held = next((held for _, held in blocks.all_open(domain.UUIDString())), Held())
    reads, flags = definitions.share(), call.read_flags or 0
    return reads.reader(native.direct(domain), flags, call.invoke, held)()
