"""The parts of the libvirt wrappers that the blocking and asyncio APIs share.

`Wrapper` looks up each method call in the table of libvirt calls and turns it into a `PlannedCall`.
runner.py acquires the jobs and makes the call.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol
from uuid import uuid4
from xml.etree import ElementTree

import libvirt
import libvirt_qemu

from distjob._validation import Limits, Seconds, check_wait, parse_enum
from distjob.errors import BadRequest
from distjob.libvirt.calls import RequiredJobs, table
from distjob.libvirt.plan import Held, check_limits, jobs_for_block
from distjob.libvirt.runtime import Runtime
from distjob.rules.fence import Fence
from distjob.rules.jobs import AsyncJob, Job

NO_JOB = RequiredJobs()
_CLEANUP_CALLS = frozenset(
    {
        "virDomainCheckpointDelete",
        "virDomainSetAutostart",
        "virDomainSetAutostartOnce",
        "virDomainSnapshotDelete",
        "virDomainUndefine",
        "virDomainUndefineFlags",
    }
)
"""The calls with which a controller cleans up the source of a migration."""


class GuardLike(Protocol):
    """A `distjob.fencing.Guard`, or an object that forwards ``admit`` to a remote guard."""

    def admit(self, vm: str, fence: Fence) -> None: ...


class PlannedCall(NamedTuple):
    """A pending libvirt call: its display name, the jobs it needs, and its bound function."""

    label: str
    needs: RequiredJobs
    invoke: Callable[[], Any]
    api: str = ""
    """The job's ``api`` label, which other clients see. If empty, ``label`` is used."""
    conn: Any = None
    """The ``virConnect`` of the host that gets the call."""
    name: str = ""
    """The domain's name."""
    target: Any = None
    """The target of a migration: a ``virConnect`` or a URI."""
    limits: Limits | None = None
    """The resources in which the call's job needs a permit."""
    newer: tuple[int, RequiredJobs] | None = None
    """The daemon's version from which the call needs other jobs, and those jobs."""

    @property
    def is_block(self) -> bool:
        """Whether this stands for a ``dom.job(...)`` block."""
        return self.invoke is noop

    @property
    def is_for_the_guest(self) -> bool:
        """Whether this changes the guest, and so is wrong on a migration's leftover definition."""
        changes = self.needs.kind is not None or self.needs.job not in (None, Job.QUERY)
        return changes and not self.is_block and self.label not in _CLEANUP_CALLS


class DomainSettings:
    """The validated arguments of `Domains` or `AsyncDomains`, shared by all their domains."""

    def __init__(
        self,
        runtime: Runtime,
        jobs: Any,
        wait: Seconds | None,
        guard: GuardLike | None,
        unknown: object | None,
    ) -> None:
        if not isinstance(jobs, runtime.client_class):
            raise BadRequest(
                f"jobs must be of type {runtime.client_class.__name__}, got {type(jobs).__name__}."
                " Use Domains with distjob.connect(), and AsyncDomains with distjob.aio.connect()"
            )
        self.runtime = runtime
        self.jobs = jobs
        self.wait = None if wait is None else check_wait(wait)
        self.guard = guard
        # "any" stands for the VM's name in the error message; this setting applies to all VMs.
        self.unknown = None if unknown is None else parse_enum(Job, unknown, "any")


class Wrapper:
    """Base class of the wrappers for a libvirt domain, snapshot or checkpoint.

    Every public method of the wrapped object is routed through `_call`.
    """

    def __init__(self, settings: DomainSettings, raw: Any) -> None:
        self._settings = settings
        self._raw = raw
        self._class_name = class_name_of(raw)
        self._domain = raw if self._class_name == "virDomain" else raw.getDomain()
        self._vm = self._domain.UUIDString()

    @property
    def raw(self) -> Any:
        """The wrapped libvirt object. Calls on it do not acquire jobs."""
        return self._raw

    @property
    def vm(self) -> str:
        """The VM's name in distjob: the domain's UUID, which is the same on every host."""
        return str(self._vm)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)
        if self._class_name != "virDomain" or ("libvirt_qemu", name) not in table():
            getattr(self._raw, name)  # Raises AttributeError if libvirt has no such method.
        return partial(self._call, name)

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Acquire the jobs that the libvirt method ``name`` needs, and call it."""
        raise NotImplementedError

    def __dir__(self) -> list[str]:
        names = {
            name
            for class_name, name in table()
            if class_name == self._class_name and hasattr(self._raw, name)
        }
        return sorted({*super().__dir__(), *names})

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._vm} ({self._class_name})>"

    def _plan_call(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> PlannedCall:
        """Plan a method call. The keyword ``limits`` is for distjob, the rest is for libvirt."""
        for_libvirt = {key: value for key, value in kwargs.items() if key != "limits"}
        call = self._bind_call(name, args, for_libvirt)._replace(limits=kwargs.get("limits"))
        if call.limits and (call.needs == NO_JOB or is_destroy(call)):
            check_limits(self.vm, call.label, ())
        return call

    def _bind_call(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> PlannedCall:
        """Look up a method call in the table and bind its arguments.

        Raises BadRequest if the method is not in the table and ``unknown`` was not set.
        """
        raw_args = [_unwrap(arg) for arg in args]
        raw_kwargs = {key: _unwrap(value) for key, value in kwargs.items()}
        class_name, method = self._class_name, getattr(self._raw, name, None)
        if method is None:
            class_name, method = "libvirt_qemu", partial(getattr(libvirt_qemu, name), self._raw)
        invoke = partial(method, *raw_args, **raw_kwargs)
        row = table().get((class_name, name))
        if row is None:
            needs = self._jobs_for_unknown_call(name)
            return self._located(PlannedCall(f"{class_name}.{name}", needs, invoke))
        arguments: Mapping[str, object] = {}
        if row.depends_on_arguments or row.migrates:
            bound = inspect.signature(method).bind(*raw_args, **raw_kwargs)
            bound.apply_defaults()
            arguments = bound.arguments
        # The first parameter of each migration method is its target.
        target = (next(iter(arguments.values()), None) or "") if row.migrates else None
        if is_connection(target):
            invoke = partial(_migrate_to, target, invoke)
        needs = row.required_jobs(arguments, constant)
        return self._located(PlannedCall(row.label, needs, invoke, target=target, newer=row.newer))

    def _located(self, call: PlannedCall) -> PlannedCall:
        """Return ``call`` with this domain's connection and name. This does not block."""
        return call._replace(conn=self._domain.connect(), name=self._domain.name())

    def _jobs_for_unknown_call(self, name: str) -> RequiredJobs:
        if self._settings.unknown is not None:
            return RequiredJobs(job=self._settings.unknown)
        raise BadRequest(
            f"VM {self.vm!r}: the job for {self._class_name}.{name} is unknown (distjob knows"
            f" libvirt up to 12.9; this is {libvirt_version()}). Call dom.raw.{name}(...) inside"
            " dom.job('modify'), or set a default with Domains(jobs, unknown='modify')"
        )


# -- planned calls --------------------------------------------------------------------------------


def is_destroy(call: PlannedCall) -> bool:
    """Return whether ``call`` destroys the domain, which is done before its job is requested."""
    return call.needs.job is Job.DESTROY


def runs_in_background(kind: AsyncJob | None) -> bool:
    """Return whether libvirt's job keeps running after its call returns (qemu_backup.c:938)."""
    return kind is AsyncJob.BACKUP


def plan_block(
    vm: str, job: object, agent: object, mask: Iterable[object] | None, api: str
) -> PlannedCall:
    """Represent a ``dom.job(...)`` block as a call that needs jobs but does nothing.

    Raises BadRequest for invalid arguments.
    """
    needs = jobs_for_block(vm, job, agent, mask)
    name = str(job or agent)
    return PlannedCall(f"the block dom.job({name!r})", needs, noop, api or name)


def noop() -> None:
    """Do nothing."""


# -- libvirt objects and guards -------------------------------------------------------------------


def class_name_of(raw: Any) -> str:
    """Return the class name of ``raw`` in the table. Raises BadRequest for other objects."""
    for kind in ("virDomain", "virDomainSnapshot", "virDomainCheckpoint"):
        if isinstance(raw, getattr(libvirt, kind)):
            return kind
    raise BadRequest(
        f"expected a libvirt.virDomain, got {type(raw).__name__}; use conn.lookupByName(...)"
    )


def is_connection(value: object) -> bool:
    """Return whether ``value`` is a ``virConnect``."""
    return isinstance(value, libvirt.virConnect)


def wrap_result(result: Any, wrap: Callable[[Any], Any]) -> Any:
    """Apply ``wrap`` to the domains, snapshots and checkpoints in the result of a libvirt call."""
    if isinstance(result, list):
        return [wrap_result(item, wrap) for item in result]
    kinds = (libvirt.virDomain, libvirt.virDomainSnapshot, libvirt.virDomainCheckpoint)
    return wrap(result) if isinstance(result, kinds) else result


def _migrate_to(target: Any, invoke: Callable[[], Any]) -> Any:
    """Call a ``migrate`` method, and make ``connect()`` of the new domain return ``target``.

    libvirt-python gives the new domain the source's connection, although its calls go to the
    target. The jobs of those calls would name the wrong host.
    """
    result = invoke()
    if isinstance(result, libvirt.virDomain):
        result._conn = target  # noqa: SLF001  a lookup could fail after the guest has moved
    return result


def _unwrap(value: Any) -> Any:
    return value.raw if isinstance(value, Wrapper) else value


def constant(name: str) -> int:
    """Return the value of the libvirt constant ``name``."""
    return int(getattr(libvirt, name))


def libvirt_version() -> str:
    """Return the version of the libvirt library, such as ``9.0.0``."""
    number = libvirt.getVersion()
    return f"{number // 1_000_000}.{number // 1000 % 1000}.{number % 1000}"


def has_error_code(error: BaseException, *names: str) -> bool:
    """Return whether ``error`` is a libvirt error with one of the named ``VIR_ERR_...`` codes."""
    if not isinstance(error, libvirt.libvirtError):
        return False
    return error.get_error_code() in [constant(name) for name in names]


def admit(settings: DomainSettings, vm: str, held: Held) -> None:
    """Raise unless the jobs of ``held`` are still held and the guard, if any, admits them."""
    held.check()
    # ``newest`` is the latest lease. It is None if no job is held, and then there is no fence.
    if settings.guard is not None and held.newest is not None:
        settings.guard.admit(vm, held.fence)
        held.check()  # the guard may have blocked for longer than the lease lasted


def guarded(
    settings: DomainSettings, vm: str, held: Held, invoke: Callable[[], Any]
) -> Callable[[], Any]:
    """Return a function that runs `admit` and then ``invoke``, both in the thread that calls it."""

    def admit_and_invoke() -> Any:
        admit(settings, vm, held)
        return invoke()

    return admit_and_invoke


# -- calls on a connection ------------------------------------------------------------------------


class ConnectionCall(NamedTuple):
    """A planned call on a libvirt connection that concerns the domain with the UUID ``vm``."""

    vm: str
    call: PlannedCall

    def domain_from(self, result: Any) -> Any:
        """Return the new virDomain. ``createXML`` returns it; after a restore it is looked up."""
        is_domain = isinstance(result, libvirt.virDomain)
        return result if is_domain else self.call.conn.lookupByUUIDString(self.vm)


def plan_with_xml(conn: Any, method: str, xml: str, *args: Any) -> ConnectionCall:
    """Plan a call whose first argument is domain XML, such as ``createXML``.

    The job needs the VM's UUID before the domain exists. If ``xml`` has none, a random one is
    added, as libvirt would do.
    """
    if not read_uuid(xml):
        root = _parse_xml(xml)
        for empty in root.findall("uuid"):
            root.remove(empty)
        root.insert(0, element := ElementTree.Element("uuid"))
        element.text = str(uuid4())
        xml = ElementTree.tostring(root, encoding="unicode")
    return _plan_on_connection(conn, method, xml, xml, *args)


def plan_define(conn: Any, xml: str, flags: int) -> ConnectionCall:
    """Plan a ``defineXML`` or ``defineXMLFlags`` call."""
    if flags:
        return plan_with_xml(conn, "defineXMLFlags", xml, flags)
    return plan_with_xml(conn, "defineXML", xml)


def plan_with_image(conn: Any, method: str, file: str, *args: Any) -> ConnectionCall:
    """Plan a call whose first argument is a saved image, from which the VM's UUID is read."""
    return _plan_on_connection(conn, method, conn.saveImageGetXMLDesc(file), file, *args)


def plan_restore(conn: Any, file: str, dxml: str | None, flags: int) -> ConnectionCall:
    """Plan a ``restore`` or ``restoreFlags`` call."""
    if dxml is None and not flags:
        return plan_with_image(conn, "restore", file)
    return plan_with_image(conn, "restoreFlags", file, dxml, flags)


def plan_restore_params(conn: Any, params: Mapping[str, Any], flags: int) -> ConnectionCall:
    """Plan a ``restoreParams`` call. The VM's UUID is read from the saved image."""
    if "file" not in params:
        raise BadRequest("restoreParams needs the path of the saved image: params={'file': PATH}")
    xml = conn.saveImageGetXMLDesc(params["file"])
    return _plan_on_connection(conn, "restoreParams", xml, dict(params), flags)


def _plan_on_connection(conn: Any, method: str, xml: str, *args: Any) -> ConnectionCall:
    """Plan ``conn.method(*args)`` for the domain that ``xml`` describes."""
    row, name = table()["virConnect", method], _parse_xml(xml).findtext("name") or ""
    needs, invoke = row.required_jobs({}, constant), partial(getattr(conn, method), *args)
    return ConnectionCall(read_uuid(xml), PlannedCall(row.label, needs, invoke, "", conn, name))


def read_uuid(xml: str) -> str:
    """Return the UUID in a domain's XML in libvirt's canonical form, or "" if there is none."""
    digits = (_parse_xml(xml).findtext("uuid") or "").replace("-", "").strip().lower()
    parts = (digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:])
    return "-".join(parts) if digits else ""


def _parse_xml(xml: str) -> ElementTree.Element:
    try:
        return ElementTree.fromstring(xml)  # noqa: S314  comes from the caller or libvirt
    except ElementTree.ParseError as error:
        raise BadRequest(f"cannot parse the domain XML: {error}") from None
