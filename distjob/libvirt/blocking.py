"""The blocking wrappers for libvirt domains.

A short call runs in the caller's thread. A long call (one that needs an async job) runs in a worker
thread, while the caller's thread reports progress and forwards abort requests.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import (
    Awaitable,
    Callable,
    Coroutine,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    contextmanager,
    nullcontext,
)
from functools import partial
from typing import Any, Literal, TypeVar, overload

from distjob._util.durations import Seconds
from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.backend.runtime import run_sync
from distjob.libvirt._calls import proxy
from distjob.libvirt._calls.errors import as_libvirt_errors
from distjob.libvirt._calls.plan import AnyClient, Held
from distjob.libvirt._calls.proxy import DomainSettings, GuardLike, Wrapper
from distjob.libvirt._long.orphans import Orphan, reconcile
from distjob.libvirt._process import collector, periodic, signals
from distjob.libvirt._process.asyncio_events import allow_threads
from distjob.libvirt._process.keepalive import kept_alive
from distjob.libvirt._process.native import ConnectionLike, Direct, DomainLike
from distjob.libvirt._process.runtime import Condition, Event, Step, Work, Worker
from distjob.libvirt.runner import CallRunner, call_connection, open_block
from distjob.limits.arguments import Limits
from distjob.rules.jobs import (
    AgentJobLike,
    AsyncJobLike,
    JobLike,
    OnOwnerLoss,
    OnOwnerLossLike,
)
from distjob.sync.client import Client
from distjob.sync.lease import AsyncJobLease, Lease

T = TypeVar("T")


class Domains:
    """Wraps libvirt domains so that their calls acquire jobs through one client. Thread-safe."""

    def __init__(
        self,
        jobs: Client,
        *,
        wait: Seconds | None = None,
        guard: GuardLike | None = None,
        unknown: JobLike | None = None,
        keepalive: tuple[int, int] | None = None,
    ) -> None:
        """Create the wrapper factory.

        Args:
            jobs: The distjob client. The caller remains responsible for closing it.
            wait: The timeout for each job request, in seconds. Default: the client's.
            guard: A guard that must admit the fence after each grant, before the domain is read,
                and again before each call that needs a job. See `distjob.fencing.Guard`.
            unknown: The sync job to use for calls that distjob does not know, such as those of a
                newer libvirt. By default, such calls raise BadRequest.
            keepalive: The ``keepalive_interval`` and ``keepalive_count`` of libvirt's daemons,
                which then refuse the call of a process that stalled until its job expired. This
                runs libvirt's event loop unless the program has registered one. Open the
                connections afterwards. Default: that of `install`, or none.

        Raises:
            BadRequest: An argument is invalid, or the TTL is too short for ``keepalive``.
        """
        self._settings = DomainSettings(Threads(), jobs, wait, guard, unknown, keepalive=keepalive)

    def domain(self, dom: DomainLike) -> Domain:
        """Wrap a libvirt domain. This does not begin a job.

        Args:
            dom: A ``libvirt.virDomain``. If an unwrapped ``migrate``, ``migrate2`` or ``migrate3``
                has returned it, look it up on the target first: its ``connect()`` is the source.

        Returns:
            A wrapper with the same methods, each of which first acquires its job.

        Raises:
            BadRequest: ``dom`` is not a libvirt domain.
        """
        return Domain(self._settings, dom)

    def createXML(  # noqa: N802
        self, conn: ConnectionLike, xml: str, flags: int = 0, *, limits: Limits | None = None
    ) -> Domain:
        """Create and start a transient domain under an async ``start`` job.

        The job is no longer held when this method returns or raises.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            xml: The domain XML. Its ``<uuid>`` names the VM; a random one is added if missing.
            flags: The flags for ``virDomainCreateXML``.
            limits: The resources in which the job needs a permit, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            BadRequest: ``xml`` cannot be parsed.
            libvirt.libvirtError: libvirt failed to create the domain.
            DistjobError: The job was not granted (see `Client.begin_async`), or was lost.
        """
        return self._create(conn, "createXML", xml, flags, limits=limits)

    def restore(
        self,
        conn: ConnectionLike,
        file: str,
        dxml: str | None = None,
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> Domain:
        """Start a domain from a saved image under an async ``start`` job.

        The job is no longer held when this method returns or raises.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            file: The path of the image on that host. The VM's UUID is read from the image.
            dxml: Domain XML to use instead of the XML in the image.
            flags: The flags for ``virDomainRestoreFlags``.
            limits: The resources in which the job needs a permit, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            libvirt.libvirtError: libvirt failed to read the image or to restore the domain.
            DistjobError: The job was not granted (see `Client.begin_async`), or was lost.
        """
        return self._create(conn, *proxy.restore_call(file, dxml, flags), limits=limits)

    def createXMLWithFiles(  # noqa: N802
        self,
        conn: ConnectionLike,
        xml: str,
        files: Sequence[int],
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> Domain:
        """Create and start a container as `createXML` does, and pass it open files.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            xml: The domain XML, as for `createXML`.
            files: The file descriptors for the container's init process.
            flags: The flags for ``virDomainCreateXMLWithFiles``.
            limits: The resources in which the job needs a permit, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            libvirt.libvirtError: libvirt failed to create the domain.
            DistjobError: Any error of `createXML`.
        """
        return self._create(conn, "createXMLWithFiles", xml, files, flags, limits=limits)

    def defineXML(self, conn: ConnectionLike, xml: str, flags: int = 0) -> Domain:  # noqa: N802
        """Define a persistent domain, or replace its definition, under a ``modify`` job.

        The call raises `StaleDefinition` in three cases, as does libvirt's own ``defineXML`` under
        `install` or ``distjob libvirt exec``. Read the XML again, and repeat the call.

        - You read the XML, another caller adds a disk, and you define your edit, which would remove
          that disk.
        - Another caller undefines the domain while your call waits.
        - You read the XML, and another caller adds a disk while one of your calls waits. You read
          again, but define an edit of the *first* XML. This is refused only once, because you may
          intend to remove the disk.

        distjob compares the persistent definition with the latest ``XMLDesc`` of your thread or
        task, or else of your process. It remembers the reads of the last 10,000 domains. Your
        process's own changes cause no refusal, unless two threads each read the XML and then both
        define it. A child process counts as another caller. If you read the XML and then begin a
        block job, such as ``blockCommit``, one change of the backing chains counts as your own.

        Nothing is compared if you have not read the XML through the same URI, have undefined the
        domain yourself, or read and define in one ``dom.job`` block.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            xml: The domain XML, as for `createXML`.
            flags: The flags for ``virDomainDefineXMLFlags``.

        Returns:
            The wrapped domain.

        Raises:
            BadRequest: ``xml`` cannot be parsed.
            StaleDefinition: The definition has changed since the caller's ``XMLDesc``.
            libvirt.libvirtError: libvirt refused the definition.
            DistjobError: The job was not granted (see `Client.begin`), or was lost.
        """
        return self._create(conn, *proxy.define_call(xml, flags))

    def restoreParams(  # noqa: N802
        self,
        conn: ConnectionLike,
        params: Mapping[str, object],
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> Domain:
        """Start a domain from a saved image as `restore` does, with typed parameters.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            params: The parameters for ``virDomainRestoreParams``. ``file`` is required.
            flags: The flags for ``virDomainRestoreParams``.
            limits: The resources in which the job needs a permit, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            BadRequest: ``params`` has no ``file``.
            libvirt.libvirtError: libvirt failed to read the image or to restore the domain.
            DistjobError: Any error of `restore`.
        """
        return self._create(conn, "restoreParams", params, flags, limits=limits)

    def saveImageDefineXML(  # noqa: N802
        self, conn: ConnectionLike, file: str, dxml: str, flags: int = 0
    ) -> int:
        """Replace the domain XML in a saved image, under a ``modify`` job.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            file: The path of the image on that host. The VM's UUID is read from the image.
            dxml: The new domain XML.
            flags: The flags for ``virDomainSaveImageDefineXML``.

        Returns:
            libvirt's result, 0.

        Raises:
            libvirt.libvirtError: libvirt failed to read or to change the image.
            DistjobError: The job was not granted (see `Client.begin`), or was lost.
        """
        return int(self._call(conn, "saveImageDefineXML", file, dxml, flags))

    def reconcile(self, *conns: ConnectionLike) -> list[Orphan]:
        """End the orphans whose work libvirt has finished, and update the others.

        An orphan is ended only if its work is certainly over. For work that continues on one of
        these hosts, the progress is updated and an abort request is forwarded. Call this regularly
        unless the hosts run ``distjob libvirt sync``. Each call lists all busy VMs, so pass the
        connections of many hosts at once.

        Only jobs that the wrapper or ``distjob run`` has begun are ended, and not those that a
        worker will continue. Operators' holds are left alone too. A block may be half done, so its
        job is kept until it is adopted or discarded. With ``on_error="end"``, that applies only to
        a ``maintenance`` block and to a block with a phase.

        Args:
            *conns: The ``libvirt.virConnect`` of each host to ask.

        Returns:
            The orphans that were examined, each with the result and its reason.

        Raises:
            BadRequest: No connection was given.
            libvirt.libvirtError: A connection is lost. Earlier orphans may have been ended.
            DistjobError: The store is unreachable. It is safe to call this again.
        """
        with kept_alive(*filter(proxy.is_connection, conns)):
            return run_sync(reconcile(self._settings, conns))

    def _create(self, conn: ConnectionLike, *call: Any, limits: Limits | None = None) -> Domain:
        return Domain(self._settings, self._call(conn, *call, limits=limits))

    def _call(self, conn: ConnectionLike, *call: Any, limits: Limits | None = None) -> Any:
        collector.collect_if_due()
        with signals.deferred(except_in_waits=True), kept_alive(conn):
            return run_sync(call_connection(self._settings, conn, *call, limits=limits))


class Part(Wrapper):
    """A wrapped snapshot or checkpoint, and the base class of `Domain`. Calls acquire jobs."""

    def _call(self, name: str, *args: object, **kwargs: object) -> Any:
        with as_libvirt_errors():
            call = self._plan_call(name, args, kwargs)
            runner = CallRunner(self._settings, self.vm, self._domain)
            if call.needs == proxy.NO_JOB:
                result = run_sync(runner.call(call))
            else:
                collector.collect_if_due()
                with signals.deferred(except_in_waits=True), kept_alive(call.conn, call.target):
                    result = run_sync(runner.call(call))
        return proxy.wrap_result(result, self._wrap)

    def _wrap(self, raw: proxy.Wrappable) -> Part:
        return (Domain if proxy.class_name_of(raw) == "virDomain" else Part)(self._settings, raw)


class Domain(Part):
    """A ``virDomain`` whose methods acquire the job that libvirt would, but across all hosts.

    The methods have libvirt's names, arguments, results and errors. They can also raise the errors
    of `Client.begin`, in which case libvirt was not called, and those of `Lease.end`, in which case
    the call was made. Each of these is a ``libvirtError`` too. The VM's name in distjob is the
    domain's UUID. Domains, snapshots and checkpoints in a result are wrapped too. Thread-safe.

    A method that waits for a sync or async job also takes the keyword ``limits``, as `Client.begin`
    does: ``dom.migrate3(target, params, flags, limits={"host-a/out": 2})``.
    """

    @overload
    def job(
        self,
        job: AsyncJobLike | AsyncJobLease,
        *,
        agent: AgentJobLike | None = ...,
        mask: Iterable[JobLike] | None = ...,
        on_owner_loss: OnOwnerLossLike = ...,
        api: str = ...,
        wait: Seconds | None = ...,
        limits: Limits | None = ...,
        labels: Mapping[str, str] | None = ...,
        on_error: Literal["end", "detach"] | None = ...,
        hold: Seconds | None = ...,
        cancel: threading.Event | None = ...,
    ) -> AbstractContextManager[Held[AsyncJobLease, AsyncJobLease]]: ...

    @overload
    def job(
        self,
        job: JobLike | None = ...,
        *,
        agent: AgentJobLike | None = ...,
        mask: Iterable[JobLike] | None = ...,
        on_owner_loss: OnOwnerLossLike = ...,
        api: str = ...,
        wait: Seconds | None = ...,
        limits: Limits | None = ...,
        labels: Mapping[str, str] | None = ...,
        on_error: Literal["end", "detach"] | None = ...,
        hold: Seconds | None = ...,
        cancel: threading.Event | None = ...,
    ) -> AbstractContextManager[Held[Lease, AsyncJobLease | None]]: ...

    def job(
        self,
        job: JobLike | AsyncJobLike | AsyncJobLease | None = None,
        *,
        agent: AgentJobLike | None = None,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        api: str = "",
        wait: Seconds | None = None,
        limits: Limits | None = None,
        labels: Mapping[str, str] | None = None,
        on_error: Literal["end", "detach"] | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> AbstractContextManager[Held]:
        """Hold one job for several calls: ``with dom.job("modify") as held:``.

        Calls on this VM that the same thread or task makes inside the block run under the block's
        job. Such a call raises BadRequest if the job is too weak for it, and LeaseLost if the job
        is lost. In an async job, long calls of the same kind run under the job itself, and calls
        that need a sync job run as its nested jobs. A ``maintenance`` job covers every call.

        In a block, ``backupBegin`` returns at once. The exit of the outermost block waits for the
        backup, and raises if it has failed. Use the backup's files only after that exit.

        A task that is started in the block, or a thread with a copy of its context, shares the
        job. The block's exit waits for their calls in progress; later calls take their own jobs.

        An exception detaches the block's async job once a call has changed the guest, or as
        `AsyncJobLease` describes. libvirt's work then continues, and the job stays until `adopt`
        or a discard, as after a crash. If an exception ends the job, that work is aborted first.
        Queries, ``backupBegin``, ``abortJob`` and the settings of a migration are no such changes.

        With the lease of an async job in place of a type, the block runs under that job, and
        neither ends nor detaches it. Its first long call is resumed as after `adopt`. Only
        ``limits`` and the arguments for waiting can be given then.

        Args:
            job: A sync or async job type, the lease of an async job on this VM, or None to hold
                only an agent job.
            agent: A guest agent job to hold as well.
            mask: The sync jobs that an async job allows. Default: libvirt's mask for that kind.
            on_owner_loss: What happens to an async job if its owner's session ends. See
                `Client.begin_async`. With "release", it also ends when the outcome of a long call
                is unknown, although libvirt may still be working.
            api: A label that other clients see. Default: the job type.
            wait: The timeout in seconds. Default: the ``wait`` of the `Domains` object.
            limits: The resources in which the job needs a permit, as for `Client.begin`.
            labels: Texts that describe the job, as for `Client.begin`.
            on_error: As for `Client.begin_async`. With "end", `Domains.reconcile` can also end the
                job's orphan once libvirt is idle.
            hold: The time limit of the lease, as for `Client.begin`.
            cancel: An event that cancels the wait. Only the blocking API has this argument.

        Returns:
            A context manager that yields a `Held`. ``held.state`` is read after the grant.

        Raises:
            BadRequest: An argument is invalid, or the job conflicts with an enclosing block.
            DistjobError: On entry, the job was not granted. See `Client.begin`.
            libvirt.libvirtError: On entry, the domain no longer exists. The job has been ended.
                On exit, a backup has failed or was aborted.
        """
        block = open_block(
            self._settings,
            self._domain,
            job,
            agent,
            mask,
            on_owner_loss=on_owner_loss,
            api=api,
            wait=wait,
            limits=limits,
            labels=labels,
            on_error=on_error,
            hold=hold,
            cancel=cancel,
        )
        return self._block(block)

    @contextmanager
    def _block(self, block: AbstractAsyncContextManager[Held]) -> Iterator[Held]:
        with _Blocking(block, self._domain.connect()) as held:
            yield held

    @contextmanager
    def adopt(
        self,
        kind: AsyncJobLike,
        *,
        api: str = "",
        ticket: str | None = None,
        on_error: Literal["end", "detach"] | None = None,
        hold: Seconds | None = None,
    ) -> Iterator[Held[AsyncJobLease, AsyncJobLease]]:
        """Adopt a detached or orphaned async job, and hold it for a block as `job` does.

        Use this on the destination of a migration, or to recover after a crash. An abort request is
        forwarded to the job that libvirt runs on this domain, and the block's exit waits for that
        job. If libvirt may still be working after that, or after an exception or an interruption of
        the wait, the job is detached again instead of ended.

        Only the source can abort a migration. On the destination, an abort request therefore ends
        the exit's wait, and `Domains.reconcile` on the source forwards it.

        The block's first long call resumes the same call of an earlier owner. It checks what has
        become of that owner's last call:

        - If libvirt still runs the earlier call, the repeated call waits for it, reports its
          progress and forwards abort requests.
        - If libvirt has moved the guest to the same target, or has finished a managed save, save to
          a new file, start, restore, named snapshot or snapshot deletion with the same arguments,
          the call returns as a success.
        - If libvirt runs another job, such as one of ``virsh``, the call waits for ``wait``, never
          aborts that job, and then raises `JobTimeout`.
        - In any other case, the call starts again, as a dump, revert, unnamed snapshot or backup
          does.

        libvirt may refuse a call that starts again, for example because the first call has already
        created the target file or the checkpoint. A push backup then returns as a success if a
        backup has succeeded since the first call. After any other refusal, the call raises
        `OutcomeUnknown`, unless the first call is known to have failed. Check the result yourself,
        and discard the job. For example, a save onto an existing file leaves no proof that the file
        is new.

        The same rules apply if the owner died just after its call had returned, provided that the
        job is a worker's, or that of a block without ``on_error="end"``. Calls other than
        migrations and saves must have been made in a block.

        distjob sees the effect of a call, but not who caused it. If your start fails and an
        operator runs ``virsh start``, the repeated call returns as a success. If the target file
        already existed, distjob can likewise take another tool's backup for yours, or, outside a
        block, another tool's save.

        If a migration has undefined the guest on its source, only the libvirt hook's claims can
        show that the guest has arrived. Without a claim, the repeated call raises `WrongHost`: make
        it again on the target's domain.

        Args:
            kind: The expected type of the async job.
            api: A label that other clients see.
            ticket: The expected ticket of the job, as for `Client.adopt`.
            on_error: As for `Client.adopt`. By default, any exception detaches the job.
            hold: The time limit of the lease, as for `Client.adopt`.

        Returns:
            A context manager that yields a `Held`.

        Raises:
            DistjobError: On entry, the job could not be adopted. See `Client.adopt`.
            libvirt.libvirtError: On entry, the domain no longer exists. The job is unchanged.
        """
        options = {"ticket": ticket, "on_error": on_error, "hold": hold}
        runner = CallRunner(self._settings, self.vm, self._domain, options=options)
        with _Blocking(runner.adopt(kind, api), self._domain.connect()) as held:
            yield held


def run_outside_event_loop(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine whose open contexts this thread's event loop must not close at shutdown."""
    hooks = sys.get_asyncgen_hooks()
    try:
        sys.set_asyncgen_hooks(None, None)
        return run_sync(coroutine)
    finally:
        sys.set_asyncgen_hooks(*hooks)


class _Blocking:
    """Adapts a context manager of `CallRunner` to a plain ``with`` statement."""

    def __init__(self, manager: AbstractAsyncContextManager[Held], conn: Direct) -> None:
        self._manager, self._conn = manager, conn

    def __enter__(self) -> Held:
        with kept_alive(self._conn):
            return run_outside_event_loop(self._manager.__aenter__())

    def __exit__(self, *raised: Any) -> None:
        with kept_alive(self._conn):
            run_sync(self._manager.__aexit__(*raised))


class Threads:
    """The `Runtime` of the blocking wrappers."""

    client_class: type[AnyClient] = Client

    def create_event(self) -> ThreadEvent:
        return ThreadEvent()

    def caller(self) -> object:
        return threading.get_ident()

    async def wait(self, event: ThreadEvent, seconds: float) -> None:
        with deferral.opened() if (deferral := signals.in_waits()) else nullcontext():
            event.wait(seconds)

    async def enter(self, stack: AsyncExitStack, manager: AbstractContextManager[T]) -> T:
        return stack.enter_context(manager)

    async def call(self, function: Callable[..., T], *args: object) -> T:
        return function(*args)

    query = call

    async def repeat_until(
        self,
        is_done: Condition,
        step: Step,
        stop: Callable[[], object],
        start: Step | None = None,
    ) -> None:
        interrupted: BaseException | None = None
        current = start or step
        try:
            while True:
                try:
                    await current()
                except BaseException as error:  # noqa: BLE001  raised below
                    interrupted = error
                    stop()
                if await is_done():
                    break
                current = step
            if interrupted is not None:
                raise interrupted
        finally:
            interrupted = None  # a reference cycle would keep the domain's connection open

    async def run_worker(
        self, worker: Worker[T], wakeup: Event, step: Step, stop: Callable[[], object]
    ) -> None:
        def run() -> None:
            worker.run()
            wakeup.set()

        allow_threads()
        # The start can be interrupted too. Cancelling the worker then prevents the call.
        # A daemon thread, because the call of a detached job must not delay the process's exit.
        thread = threading.Thread(target=run, name="distjob-libvirt", daemon=True)
        start = partial(self.call, start_thread, thread)
        await self.repeat_until(worker.is_done, step, lambda: worker.cancel() or stop(), start)

    def spawn(self, work: Work) -> Callable[[], Awaitable[object] | None]:
        allow_threads()
        thread = threading.Thread(
            target=lambda: run_sync(work()), name="distjob-libvirt", daemon=True
        )
        start_thread(thread)
        return thread.join

    def repeating(self, key: Hashable, work: Work) -> AbstractContextManager[None]:
        return periodic.repeating(key, lambda: run_sync(work()))
