"""The parts of the libvirt wrappers that the blocking and asyncio APIs share.

`Wrapper` looks up each method call in the table of libvirt calls and turns it into a `PlannedCall`.
runner.py acquires the jobs and makes the call.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

import libvirt
import libvirt_qemu

from distjob._util.durations import Seconds, check_wait
from distjob._virt.keepalive import KeepAlive, parse_keepalive
from distjob.errors import BadRequest
from distjob.libvirt._calls import domain_xml, unidentified
from distjob.libvirt._calls.calls import RequiredJobs, as_integer, table
from distjob.libvirt._calls.errors import convert
from distjob.libvirt._calls.plan import AnyClient, Held, check_limits, jobs_for_block
from distjob.libvirt._process import green, native
from distjob.libvirt._process.keepalive import await_renewal, ensure_event_loop, process_keepalive
from distjob.libvirt._process.runtime import Runtime
from distjob.limits.arguments import Limits
from distjob.rules.fence import Fence
from distjob.rules.job_names import parse_enum
from distjob.rules.jobs import AsyncJob, Job

T = TypeVar("T")
Wrappable: TypeAlias = "libvirt.virDomain | libvirt.virDomainSnapshot | libvirt.virDomainCheckpoint"

NO_JOB = RequiredJobs()
_POSTCOPY_RESUME = 1 << 19
"""``VIR_MIGRATE_POSTCOPY_RESUME``. Bindings before 8.5 lack the name."""
_CLEANUP_CALLS = frozenset(
    {
        "virDomainCheckpointDelete",
        "virDomainManagedSaveRemove",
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
    conn: native.Direct
    """The connection to the host that gets the call."""
    name: str = ""
    """The domain's name."""
    api: str = ""
    """The job's ``api`` label, which other clients see. If empty, ``label`` is used."""
    target: native.Direct | str | None = None
    """The target of a migration: a connection or a URI."""
    limits: Limits | None = None
    """The resources in which the call's job needs a permit."""
    newer: tuple[int, RequiredJobs] | None = None
    """The daemon's version from which the call needs other jobs, and those jobs."""
    read_flags: int | None = None
    """The flags, if the call is ``XMLDesc``."""
    definition: str | None = None
    """The XML, if the call is ``defineXML``."""
    resumes_postcopy: bool = False
    """Whether the call continues a post-copy migration that was interrupted."""
    arguments: Mapping[str, object] = MappingProxyType({})
    """The arguments of a long call, by which a new owner recognizes it."""

    @property
    def connections(self) -> list[native.Direct]:
        """The call's connection, and its target if that is a connection."""
        return [self.conn, self.target] if isinstance(self.target, native.Direct) else [self.conn]

    @property
    def changes(self) -> bool:
        """Whether the call is more than a query."""
        return self.needs.changes or (self.newer is not None and self.newer[1].changes)

    @property
    def begins_work(self) -> bool:
        """Whether a block is half done if an exception leaves it after this call has returned."""
        if runs_in_background(self.needs.kind):  # a backup that fails leaves nothing to repair
            return False
        if self.needs.job in (Job.ABORT, Job.MIGRATION_OP):  # these only control libvirt's job
            return False
        return self.changes

    @property
    def may_redefine(self) -> bool:
        """Whether the call may change the domain's persistent definition."""
        kinds = (AsyncJob.START, AsyncJob.SNAPSHOT, AsyncJob.MIGRATION_OUT)
        return self.needs.job is Job.MODIFY or self.needs.kind in kinds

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
        jobs: AnyClient,
        wait: Seconds | None,
        guard: GuardLike | None,
        unknown: object | None,
        *,
        keepalive: object | None = None,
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
        self._keepalive = None if keepalive is None else parse_keepalive(keepalive)
        if self._keepalive is not None:
            self._keepalive.check_ttl(self.ttl)
            ensure_event_loop()

    @property
    def ttl(self) -> float:
        """The TTL of the client's sessions."""
        return float(self.jobs._state.ttl)  # noqa: SLF001

    @property
    def keepalive(self) -> KeepAlive | None:
        """The daemons' keep-alive settings, if they were stated here or to `install`."""
        return self._keepalive or process_keepalive()


class Wrapper:
    """Base class of the wrappers for a libvirt domain, snapshot or checkpoint.

    Every public method of the wrapped object is routed through `_call`.
    """

    def __init__(self, settings: DomainSettings, raw: Wrappable) -> None:
        self._settings = settings
        self._raw = raw
        self._class_name = class_name_of(raw)
        self._domain = domain_of(raw)
        self._vm = self._domain.UUIDString()

    @property
    def raw(self) -> Any:
        """The wrapped libvirt object. Calls on it acquire no jobs, except after `install`."""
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

    def _call(self, name: str, *args: object, **kwargs: object) -> Any:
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

    def _plan_call(
        self, name: str, args: Sequence[object], kwargs: Mapping[str, Any]
    ) -> PlannedCall:
        """Plan a method call. The keyword ``limits`` is for distjob, the rest is for libvirt."""
        reverted = reverted_domain(name, args, kwargs)
        if reverted is not None and (other := reverted.UUIDString()) != self.vm:
            raise BadRequest(
                f"VM {self.vm!r}: the snapshot belongs to VM {other!r}; call {name} on that domain"
            )
        for_libvirt = {key: value for key, value in kwargs.items() if key != "limits"}
        call = bind_call(unwrap(self), name, args, for_libvirt, self._settings.unknown)
        call = call._replace(limits=kwargs.get("limits"))
        if call.limits and (call.needs == NO_JOB or is_destroy(call)):
            check_limits(self.vm, call.label, ())
        return call


# -- planned calls --------------------------------------------------------------------------------


def bind_call(
    raw: Wrappable,
    name: str,
    args: Sequence[object],
    kwargs: Mapping[str, object],
    unknown: Job | None,
) -> PlannedCall:
    """Look up a method of a domain, snapshot or checkpoint in the table, and bind its arguments.

    A method that is not in the table needs the job ``unknown``. Without one, it raises BadRequest.
    """
    raw_args = [unwrap(arg) for arg in args]
    raw_kwargs = {key: unwrap(value) for key, value in kwargs.items()}
    class_name, domain = class_name_of(raw), domain_of(raw)
    if hasattr(raw, name):
        method = native.unpatched(raw, name)
    else:
        class_name, method = "libvirt_qemu", partial(native.unpatched(libvirt_qemu, name), raw)
    invoke = partial(green.offload, method, *raw_args, **raw_kwargs)
    if (row := table().get((class_name, name))) is None:
        if unknown is None:
            raise BadRequest(
                f"VM {domain.UUIDString()!r}: the job for {class_name}.{name} is unknown (distjob"
                f" knows libvirt up to 12.9; this is {libvirt_version()}). Call dom.raw.{name}(...)"
                " inside dom.job('modify'), or set a default with Domains(jobs, unknown='modify')"
            )
        return _on(domain, f"{class_name}.{name}", RequiredJobs(unknown), invoke)
    arguments: Mapping[str, object] = {}
    if row.depends_on_arguments or row.migrates:
        bound = inspect.signature(method).bind(*raw_args, **raw_kwargs)
        bound.apply_defaults()
        arguments = bound.arguments
    # The first parameter of each migration method is its target.
    target = next(iter(arguments.values()), None) if row.migrates else None
    if is_connection(target):
        invoke = partial(_migrate_to, target, invoke)
    elif row.migrates and not isinstance(target, str):
        target = ""
    needs = row.required_jobs(arguments, constant)
    call = _on(domain, row.label, needs, invoke)
    call = call._replace(target=native.direct(target), newer=row.newer)
    if row.migrates and isinstance(flags := arguments.get("flags"), int):
        call = call._replace(resumes_postcopy=bool(flags & _POSTCOPY_RESUME))
    if needs.kind is not None:
        with suppress(TypeError):  # the call itself reports it
            bound = inspect.signature(method).bind(*raw_args, **raw_kwargs)
            call = call._replace(arguments={"self": raw, **bound.arguments})
    if name == "XMLDesc":
        flags = as_integer(args[0] if args else kwargs.get("flags", 0), invalid=-1)
        call = call._replace(read_flags=flags)
    return call


def _on(
    domain: native.Direct, label: str, needs: RequiredJobs, invoke: Callable[[], object]
) -> PlannedCall:
    """Return a call with the connection and the name of ``domain``. This does not block."""
    return PlannedCall(label, needs, invoke, domain.connect(), domain.name())


def is_destroy(call: PlannedCall) -> bool:
    """Return whether ``call`` destroys the domain, which is done before its job is requested."""
    return call.needs.job is Job.DESTROY


def runs_in_background(kind: AsyncJob | None) -> bool:
    """Return whether libvirt's job keeps running after its call returns (qemu_backup.c:938)."""
    return kind is AsyncJob.BACKUP


def plan_block(
    domain: native.Direct, job: object, agent: object, mask: Iterable[object] | None, api: str
) -> PlannedCall:
    """Represent a ``dom.job(...)`` block as a call that needs jobs but does nothing.

    Raises BadRequest for invalid arguments.
    """
    needs = jobs_for_block(domain.UUIDString(), job, agent, mask)
    name = str(job or agent)
    return _on(domain, f"the block dom.job({name!r})", needs, noop)._replace(api=api or name)


def noop() -> None:
    """Do nothing."""


# -- libvirt objects and guards -------------------------------------------------------------------


def class_name_of(raw: object) -> str:
    """Return the class name of ``raw`` in the table. Raises BadRequest for other objects."""
    for kind in ("virDomain", "virDomainSnapshot", "virDomainCheckpoint"):
        if isinstance(native.raw_of(raw), getattr(libvirt, kind)):
            return kind
    raise BadRequest(
        f"expected a libvirt.virDomain, got {type(raw).__name__}; use conn.lookupByName(...)"
    )


def domain_of(raw: Wrappable) -> native.Direct:
    """Return the domain of a domain, snapshot or checkpoint, as a `native.Direct`."""
    is_domain = class_name_of(raw) == "virDomain"
    domain: native.Direct = native.direct(raw if is_domain else native.raw_of(raw).getDomain())
    return domain


def reverted_domain(
    name: str, args: Sequence[object], kwargs: Mapping[str, object]
) -> native.Direct | None:
    """For ``revertToSnapshot``, return the snapshot's domain: libvirt ignores the method's own."""
    if name != "revertToSnapshot":
        return None
    snapshot = unwrap(args[0] if args else kwargs.get("snap"))
    return domain_of(snapshot) if isinstance(snapshot, libvirt.virDomainSnapshot) else None


def is_connection(value: object) -> bool:
    """Return whether ``value`` is a ``virConnect``."""
    return isinstance(native.raw_of(value), libvirt.virConnect)


def wrap_result(result: object, wrap: Callable[[Wrappable], object]) -> Any:
    """Apply ``wrap`` to the domains, snapshots and checkpoints in the result of a libvirt call."""
    if isinstance(result, list):
        return [wrap_result(item, wrap) for item in result]
    kinds = (libvirt.virDomain, libvirt.virDomainSnapshot, libvirt.virDomainCheckpoint)
    return wrap(raw) if isinstance(raw := native.raw_of(result), kinds) else result


def _migrate_to(target: libvirt.virConnect, invoke: Callable[[], object]) -> object:
    """Call a ``migrate`` method, and make ``connect()`` of the new domain return ``target``.

    libvirt-python gives the new domain the source's connection, although its calls go to the
    target. The jobs of those calls would name the wrong host.
    """
    result = invoke()
    if isinstance(result, libvirt.virDomain):
        result._conn = target  # noqa: SLF001  a lookup could fail after the guest has moved
    return result


def unwrap(value: object) -> Any:
    """Return the libvirt object behind any wrapper or proxy, or else ``value``."""
    return native.raw_of(value.raw if isinstance(value, Wrapper) else value)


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
    if (keepalive := settings.keepalive) is not None:
        await_renewal(keepalive, held)


async def present_fence(settings: DomainSettings, vm: str, held: Held) -> None:
    """Make the guard refuse all former holders, so that they cannot change what is read."""
    if settings.guard is not None:
        await settings.runtime.call(admit, settings, vm, held)


def guarded(
    settings: DomainSettings, vm: str, held: Held, invoke: Callable[[], T]
) -> Callable[[], T]:
    """Return a function that runs `admit` and then ``invoke``, both in the thread that calls it."""

    def admit_and_invoke() -> T:
        admit(settings, vm, held)
        return invoke()

    return admit_and_invoke


# -- calls on a connection ------------------------------------------------------------------------


def plan_on_connection(
    conn: libvirt.virConnect, method: str, subject: Any, *args: object
) -> tuple[str, PlannedCall]:
    """Plan ``conn.method(subject, *args)``, where ``subject`` is domain XML or a saved image.

    Return the VM's UUID too, which the job needs before the domain exists. Reading it from an image
    blocks. If the XML has none, one is added, as libvirt would do.
    """
    conn, row = native.direct(conn), table()["virConnect", method]
    function = bound_to(conn, method)
    if takes_image(method):
        subject = dict(subject) if isinstance(subject, Mapping) else subject
        if method == "restoreParams" and isinstance(subject, dict) and "file" not in subject:
            text = "restoreParams needs the path of the saved image: params={'file': PATH}"
            raise convert(BadRequest(text), libvirt.VIR_ERR_INVALID_ARG)
        try:
            xml = conn.saveImageGetXMLDesc(
                subject["file"] if method == "restoreParams" else subject
            )
        except (libvirt.libvirtError, TypeError, ValueError):
            unidentified.check_arguments(function, subject, *args)
            raise
    else:
        try:
            subject = xml = domain_xml.with_uuid(subject)
        except BadRequest as error:
            convert(error, libvirt.VIR_ERR_XML_DETAIL)
            raise
    vm, name = domain_xml.identity_of(xml)
    invoke = partial(function, subject, *args)
    call = PlannedCall(row.label, row.required_jobs({}, constant), invoke, conn=conn, name=name)
    call = call._replace(arguments={str(n): value for n, value in enumerate((subject, *args))})
    is_define = method.startswith("defineXML")
    return vm, call._replace(definition=xml) if is_define else call


def takes_image(method: str) -> bool:
    """Return whether the subject of a connection's method is a saved image, and not XML."""
    return method.startswith(("restore", "saveImage"))


def bound_to(conn: libvirt.virConnect | native.Direct, method: str) -> Callable[..., object]:
    """Return a method of a connection that takes no job, and does not block other greenlets."""
    return partial(green.offload, native.unpatched(native.raw_of(conn), method))


def define_call(xml: str, flags: int) -> tuple[Any, ...]:
    """Return the name and the arguments of a ``defineXML`` or ``defineXMLFlags`` call."""
    return ("defineXMLFlags", xml, flags) if flags else ("defineXML", xml)


def restore_call(file: str, dxml: str | None, flags: int) -> tuple[Any, ...]:
    """Return the name and the arguments of a ``restore`` or ``restoreFlags`` call."""
    return ("restore", file) if dxml is None and not flags else ("restoreFlags", file, dxml, flags)
