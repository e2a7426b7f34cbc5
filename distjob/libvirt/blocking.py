"""The blocking wrappers for libvirt domains.

A short call runs in the caller's thread. A long call (one that needs an async job) runs in a worker
thread, while the caller's thread reports progress and forwards abort requests.

A block is the body of ``with dom.job(...)``. `Held` describes the jobs that are held: ``held.long``
is the lease of the async job, and ``held.watch`` is its `JobMonitor`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import libvirt

from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.client import Client
from distjob.errors import BackendUnavailable, DistjobError, OutcomeUnknown
from distjob.libvirt import proxy, steps, tracking
from distjob.libvirt.destroy import TwoStepDestroy
from distjob.libvirt.hosts import LEFT_BY_MIGRATION
from distjob.libvirt.job_monitor import JobMonitor
from distjob.libvirt.orphans import Orphan, reconcile
from distjob.libvirt.plan import Held, check_limits, plan_requests
from distjob.libvirt.proxy import DomainSettings, GuardLike, PlannedCall, Proxy
from distjob.rules.jobs import (
    AgentJobLike,
    AsyncJobLike,
    JobLike,
    OnOwnerLoss,
    OnOwnerLossLike,
)
from distjob.validation import Limits, Seconds


class Domains:
    """Wraps libvirt domains so that their calls acquire jobs through one client. Thread-safe."""

    def __init__(
        self,
        jobs: Client,
        *,
        wait: Seconds | None = None,
        guard: GuardLike | None = None,
        unknown: JobLike | None = None,
    ) -> None:
        """Create the wrapper factory.

        Args:
            jobs: The distjob client. The caller remains responsible for closing it.
            wait: The timeout for each job request, in seconds. Default: the client's.
            guard: A guard that must admit the held job's fence before each call. See
                `distjob.fencing.Guard`.
            unknown: The sync job to use for calls that distjob does not know, such as those of a
                newer libvirt. By default, such calls raise BadRequest.

        Raises:
            BadRequest: An argument is invalid.
        """
        self._settings = DomainSettings(Client, jobs, wait, guard, unknown)

    def domain(self, dom: Any) -> Domain:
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
        self, conn: Any, xml: str, flags: int = 0, *, limits: Limits | None = None
    ) -> Domain:
        """Create and start a transient domain under an async ``start`` job.

        The job is no longer held when this method returns or raises.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            xml: The domain XML. Its ``<uuid>`` names the VM; a random one is added if missing.
            flags: The flags for ``virDomainCreateXML``.
            limits: The resources in which the job needs a place, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            BadRequest: ``xml`` cannot be parsed.
            libvirt.libvirtError: libvirt failed to create the domain.
            DistjobError: The job was not granted (see `Client.begin_async`), or was lost.
        """
        return self._create(proxy.plan_with_xml(conn, "createXML", xml, flags), limits)

    def restore(
        self,
        conn: Any,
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
            limits: The resources in which the job needs a place, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            libvirt.libvirtError: libvirt failed to read the image or to restore the domain.
            DistjobError: The job was not granted (see `Client.begin_async`), or was lost.
        """
        return self._create(proxy.plan_restore(conn, file, dxml, flags), limits)

    def createXMLWithFiles(  # noqa: N802
        self,
        conn: Any,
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
            limits: The resources in which the job needs a place, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            libvirt.libvirtError: libvirt failed to create the domain.
            DistjobError: Any error of `createXML`.
        """
        return self._create(
            proxy.plan_with_xml(conn, "createXMLWithFiles", xml, files, flags), limits
        )

    def defineXML(self, conn: Any, xml: str, flags: int = 0) -> Domain:  # noqa: N802
        """Define a persistent domain, or replace its definition, under a ``modify`` job.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            xml: The domain XML, as for `createXML`.
            flags: The flags for ``virDomainDefineXMLFlags``.

        Returns:
            The wrapped domain.

        Raises:
            BadRequest: ``xml`` cannot be parsed.
            libvirt.libvirtError: libvirt refused the definition.
            DistjobError: The job was not granted (see `Client.begin`), or was lost.
        """
        return self._create(proxy.plan_define(conn, xml, flags))

    def restoreParams(  # noqa: N802
        self, conn: Any, params: Mapping[str, Any], flags: int = 0, *, limits: Limits | None = None
    ) -> Domain:
        """Start a domain from a saved image as `restore` does, with typed parameters.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            params: The parameters for ``virDomainRestoreParams``. ``file`` is required.
            flags: The flags for ``virDomainRestoreParams``.
            limits: The resources in which the job needs a place, as for `Client.begin`.

        Returns:
            The wrapped domain.

        Raises:
            BadRequest: ``params`` has no ``file``.
            libvirt.libvirtError: libvirt failed to read the image or to restore the domain.
            DistjobError: Any error of `restore`.
        """
        return self._create(proxy.plan_restore_params(conn, params, flags), limits)

    def saveImageDefineXML(  # noqa: N802
        self, conn: Any, file: str, dxml: str, flags: int = 0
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
        planned = proxy.plan_with_image(conn, "saveImageDefineXML", file, dxml, flags)
        return int(self._run(planned, lambda result: result))

    def reconcile(self, *conns: Any) -> list[Orphan]:
        """End the orphans whose work libvirt has finished, and update the others.

        An orphan is ended only if its work is certainly over. For work that continues on one of
        these hosts, the progress is updated and an abort request is forwarded. Call this regularly
        for every host, with one connection or with several; ``distjob libvirt sync`` does so.

        Operators' holds, jobs that were detached for another controller, and jobs that do not stand
        for libvirt's work are left alone.

        Args:
            *conns: The ``libvirt.virConnect`` of each host to ask.

        Returns:
            The orphans that were examined, each with the result and its reason.

        Raises:
            BadRequest: No connection was given.
            libvirt.libvirtError: A connection is lost. Earlier orphans may have been ended.
            DistjobError: The store is unreachable. It is safe to call this again.
        """
        return steps.run(reconcile(self._settings, conns))

    def _create(self, planned: proxy.ConnectionCall, limits: Limits | None = None) -> Domain:
        planned = planned._replace(call=planned.call._replace(limits=limits))
        return Domain(self._settings, self._run(planned, planned.domain_from))

    def _run(self, planned: proxy.ConnectionCall, convert: Callable[[Any], Any]) -> Any:
        """Make the call, and apply ``convert`` to its result while the job is still held."""
        runner = _CallRunner(self._settings, planned.vm, None)
        with runner.hold(planned.call, proxy.enclosing_block(self._settings, planned.vm)) as held:
            return convert(runner.run(planned.call, held))


class Part(Proxy):
    """A wrapped snapshot or checkpoint, and the base class of `Domain`. Calls acquire jobs."""

    def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        call = self._plan_call(name, args, kwargs)
        runner = _CallRunner(self._settings, self.vm, self._domain)
        if call.needs == proxy.NO_JOB:
            self._held.check(ended_ok=True)
            result = call.invoke()
        elif proxy.is_destroy(call):
            result = self._destroy(call)
        else:
            with runner.hold(call, self._held) as held:
                result = runner.run(call, held)
        return proxy.wrap_result(result, self._wrap)

    def _wrap(self, raw: Any) -> Part:
        return (Domain if proxy.class_name_of(raw) == "virDomain" else Part)(self._settings, raw)

    def _destroy(self, call: PlannedCall) -> Any:
        """Kill the domain, acquire the destroy job, and kill the domain again if it restarted."""
        destroy, block = TwoStepDestroy(self._domain), self._held
        # No domain: the runner must not read its state, because a transient domain is gone by then.
        runner = _CallRunner(self._settings, self.vm, None)
        # Before killing anything, raise BadRequest if the enclosing block's job is too weak.
        plan_requests(self.vm, call.label, call.needs, block)

        def run_step(step: Callable[[Callable[[], Any]], Any], held: Held) -> Any:
            bound_step = partial(step, proxy.guarded(self._settings, self.vm, held, call.invoke))
            held.check()
            return bound_step()

        run_step(destroy.kill_before_job, block)
        try:
            with runner.hold(call, block) as held:
                return run_step(destroy.kill_under_job, held)
        except DistjobError as error:
            destroy.annotate(error)
            raise


class Domain(Part):
    """A ``virDomain`` whose methods acquire the job that libvirt would, but across all hosts.

    The methods have libvirt's names, arguments, results and errors. They can also raise the errors
    of `Client.begin`, in which case libvirt was not called, and those of `Lease.end`, in which case
    the call was made. The VM's name in distjob is the domain's UUID. Domains, snapshots and
    checkpoints in a result are wrapped too. Thread-safe.

    A method that waits for a sync or async job also takes the keyword ``limits``, as `Client.begin`
    does: ``dom.migrate3(target, params, flags, limits={"host-a/out": 2})``.
    """

    def job(
        self,
        job: JobLike | AsyncJobLike | None = None,
        *,
        agent: AgentJobLike | None = None,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        api: str = "",
        wait: Seconds | None = None,
        limits: Limits | None = None,
    ) -> AbstractContextManager[Held]:
        """Hold one job for several calls: ``with dom.job("modify") as held:``.

        Calls on this VM that the same thread or task makes inside the block run under the block's
        job. Such a call raises BadRequest if the job is too weak for it, and LeaseLost if the job
        is lost. In an async job, long calls of the same kind run under the job itself, and calls
        that need a sync job run as its nested steps. A ``maintenance`` job covers every call.

        Args:
            job: A sync or async job type, or None to hold only an agent job.
            agent: A guest agent job to hold as well.
            mask: The sync jobs that an async job allows. Default: libvirt's mask for that kind.
            on_owner_loss: What happens to an async job if its owner's session ends. See
                `Client.begin_async`. With "release", it also ends when the outcome of a long call
                is unknown, although libvirt may still be working.
            api: A label that other clients see. Default: the job type.
            wait: The timeout in seconds. Default: the ``wait`` of the `Domains` object.
            limits: The resources in which the job needs a place, as for `Client.begin`.

        Returns:
            A context manager that yields a `Held`. ``held.state`` is read after the grant.

        Raises:
            BadRequest: An argument is invalid, or the job conflicts with an enclosing block.
            DistjobError: On entry, the job was not granted. See `Client.begin`.
            libvirt.libvirtError: On entry, the domain no longer exists. The job has been ended.
        """
        call = self._located(proxy.plan_block(self.vm, job, agent, mask, api))
        return self._block(call._replace(limits=limits), on_owner_loss, wait)

    @contextmanager
    def _block(
        self, call: PlannedCall, on_owner_loss: OnOwnerLossLike, wait: Seconds | None
    ) -> Iterator[Held]:
        runner = _CallRunner(self._settings, self.vm, self._domain, on_owner_loss, wait)
        with runner.hold(call, self._held) as held, self._enter_block(held):
            yield held

    @contextmanager
    def adopt(self, kind: AsyncJobLike, *, api: str = "") -> Iterator[Held]:
        """Adopt a detached or orphaned async job, and hold it for a block as `job` does.

        Use this on the destination of a migration, or to recover after a crash. An abort request is
        forwarded to the job that libvirt runs on this domain, and the block's exit waits for that
        job. If libvirt may still be working after that, or after an exception or an interruption of
        the wait, the job is detached again instead of ended.

        Only the source can abort a migration. On the destination, an abort request therefore ends
        the exit's wait, and `Domains.reconcile` on the source forwards it.

        Args:
            kind: The expected type of the async job.
            api: A label that other clients see.

        Returns:
            A context manager that yields a `Held`.

        Raises:
            DistjobError: On entry, the job could not be adopted. See `Client.adopt`.
            libvirt.libvirtError: On entry, the domain no longer exists. The job is unchanged.
        """
        jobs, runner = self._settings.jobs, _CallRunner(self._settings, self.vm, self._domain)
        self._domain.state()
        with (
            jobs.adopt(self.vm, kind, api=api) as lease,
            runner.adopted(Held(lease=lease, long=lease, newest=lease)) as held,
            self._enter_block(held),
        ):
            yield held


class _CallRunner:
    """Acquires the jobs for one call or block on one VM, and runs the call.

    ``domain`` is None if the libvirt domain may not exist; it is then never queried.
    """

    def __init__(
        self,
        settings: DomainSettings,
        vm: str,
        domain: Any,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        wait: Seconds | None = None,
    ) -> None:
        self._settings = settings
        self._vm = vm
        self._domain = domain
        self._on_owner_loss = on_owner_loss
        self._wait = settings.wait if wait is None else wait

    @contextmanager
    def hold(self, call: PlannedCall, held: Held) -> Iterator[Held]:
        """Acquire the jobs that ``call`` needs in addition to ``held``, until the context exits.

        If any job had to be acquired, the yielded value has the domain's state after the grant.
        """
        requests = plan_requests(self._vm, call.label, call.needs, held)
        if call.limits:
            check_limits(self._vm, call.label, requests)
        held.check()
        is_checked = self._domain is not None and call.is_for_the_guest
        if not requests:
            if is_checked:
                current = self.with_state(held)
                steps.run(tracking.refuse_leftover(self._settings.jobs, self._vm, call, current))
            yield held
            return
        options = {
            "api": call.api or call.label,
            "wait": self._wait,
            "labels": steps.run(tracking.labels_for(call)),
            "limits": call.limits,
            "on_owner_loss": self._on_owner_loss,
        }
        may_move = (is_checked or call.is_block) and steps.run(
            tracking.may_move(self._settings.jobs, self._vm, self._domain, held)
        )
        with ExitStack() as stack:
            for request in requests:
                opening = request.open(self._settings.jobs, self._vm, held, options)
                held = held.plus(request, stack.enter_context(opening))
                if request.kind is not None:
                    held = stack.enter_context(self.monitored(held))
                    held.watch.in_block = call.is_block
            held.check()  # The enclosing block's job may have been lost during the wait.
            current = self.with_state(held)
            if may_move and list(current.state) == LEFT_BY_MIGRATION:
                current = current._replace(moved=True)
            if is_checked:
                steps.run(tracking.refuse_leftover(self._settings.jobs, self._vm, call, current))
            current.check()
            yield current

    def with_state(self, held: Held) -> Held:
        """Return ``held`` with the domain's current state. Raises libvirtError if it is gone."""
        return held if self._domain is None else held._replace(state=self._domain.state())

    def _attach_monitor(self, held: Held) -> Held:
        admit = partial(proxy.admit, self._settings, self._vm, held)
        monitor = JobMonitor(self._domain, ThreadEvent(), held, admit)
        held.long.on_abort(monitor.stop)
        held.long.on_lost(monitor.wakeup.set)
        return held._replace(watch=monitor)

    @contextmanager
    def monitored(self, held: Held) -> Iterator[Held]:
        """Attach a `JobMonitor` to the async job of ``held``, so that abort requests reach libvirt.

        On exit, wait for a libvirt job that still runs in the background. If the body raised, abort
        that job first, unless the store has failed. If libvirt may still be working after that,
        detach an orphaning job.
        """
        orphans = self._on_owner_loss == OnOwnerLoss.ORPHAN
        held = self._attach_monitor(held)
        try:
            try:
                yield held
            except BaseException as error:
                if not (orphans and isinstance(error, BackendUnavailable | OutcomeUnknown)):
                    held.watch.stop()
                    self._await_background(held)
                raise
            if self._await_background(held):
                held.watch.raise_if_failed()
        except BaseException as error:
            tracking.note_error(held, error)
            raise
        finally:
            if orphans:
                steps.run(tracking.detach_if_unfinished(held))
                steps.run(tracking.discard_if_finished(self._settings.jobs, held))

    @contextmanager
    def adopted(self, held: Held) -> Iterator[Held]:
        """Monitor the libvirt job of an adopted async job, during the body and after it.

        An exception does not abort work that another controller began: the job is detached again.
        """
        held = self._attach_monitor(held)
        monitor = held.watch
        monitor.in_block = monitor.in_background = True
        monitor.backup_begun = proxy.runs_in_background(held.long.kind)
        try:
            held = self.with_state(held)
            try:
                with self._polling(self._attach_monitor(held)):
                    yield held
                self._await_adopted(held)
            finally:
                # If this fails, the job is detached.
                with suppress(libvirt.libvirtError, DistjobError):
                    steps.run(tracking.check_adopted(self._settings.jobs, held))
        finally:
            steps.run(tracking.detach_if_unfinished(held))

    @contextmanager
    def _polling(self, held: Held) -> Iterator[None]:
        """Monitor libvirt's current job in another thread, until it ends or the context exits."""
        exited = ThreadEvent()

        def poll() -> None:
            with suppress(libvirt.libvirtError):  # the block's exit reports a lost connection
                self._monitor_until_done(held, lambda: exited.is_set() or held.watch.has_ended())

        thread = threading.Thread(target=poll, name="distjob-libvirt", daemon=True)
        start_thread(thread)
        try:
            yield
        finally:
            exited.set()
            held.watch.wakeup.set()
            thread.join()

    def _await_adopted(self, held: Held) -> None:
        """Wait for the libvirt job of an adopted job. An interruption ends only the wait."""
        if not held.watch.in_background or held.long.ended:
            return
        while not held.watch.has_ended():
            if steps.run(tracking.abort_needs_the_source(held)):
                return
            self._poll_once(held, lambda: False)
        held.watch.raise_if_failed()

    def _await_background(self, held: Held) -> bool:
        """Wait for libvirt's background job. Return False if there is none to wait for."""
        if not held.watch.in_background or held.long.ended:
            return False
        self._monitor_until_done(held, held.watch.has_ended)
        return True

    def run(self, call: PlannedCall, held: Held) -> Any:
        """Call libvirt under the jobs in ``held``, and monitor the call if it is a long one."""
        invoke = proxy.guarded(self._settings, self._vm, held, call.invoke)
        # Only a call that needs an async job is monitored.
        if call.needs.kind is None:
            return invoke()
        labels = held.long.labels
        steps.run(tracking.before_call(self._settings.jobs, self._vm, call, held))
        worker = _Worker(held.watch.follow(self._domain, call, invoke), held.watch.wakeup.set)
        try:
            self._monitor_until_done(held, worker.is_done, worker.start, worker.cancel)
        finally:
            if worker.returned:
                steps.run(tracking.after_call(held, labels, worker.error))
            elif not worker.is_done():
                held.watch.outcome_unknown = True
        if worker.error is not None:
            raise worker.error
        return worker.result

    def _monitor_until_done(
        self,
        held: Held,
        is_done: Callable[[], bool],
        start: Callable[[], None] = proxy.noop,
        cancel: Callable[[], bool] = lambda: False,
    ) -> None:
        """Call ``start``, then report progress and forward aborts until ``is_done()``.

        After an interruption such as Ctrl-C, try ``cancel``, which returns True if it prevented the
        start. Otherwise abort libvirt's job. The interruption is re-raised only when the job is
        done, so that the distjob job is held for as long as libvirt is working.
        """
        interrupted: BaseException | None = None
        step = start
        while True:
            try:
                step()
            except BaseException as error:  # noqa: BLE001  raised below
                interrupted = error
                if not cancel():
                    held.watch.stop()
            if is_done():
                break
            step = partial(self._poll_once, held, is_done)
        if interrupted is not None:
            raise interrupted

    def _poll_once(self, held: Held, is_done: Callable[[], bool]) -> None:
        """Wait for a wake-up or one poll interval, then forward an abort or report progress."""
        monitor: JobMonitor[ThreadEvent] = held.watch
        monitor.wakeup.wait(monitor.interval)
        monitor.wakeup.clear()
        if not is_done() and (progress := monitor.poll()):
            steps.run(tracking.report_progress(self._settings.jobs, held, progress))


class _Worker:
    """Runs one call in a thread. A `Future` has a lock that Ctrl-C could leave held."""

    def __init__(self, invoke: Callable[[], Any], on_return: Callable[[], None]) -> None:
        self.returned = False
        """The call has run, and `result` or `error` is its outcome."""
        self.result: Any = None
        self.error: BaseException | None = None
        self._invoke = invoke
        self._on_return = on_return
        self._claims: list[str] = []
        """The first entry decides whether the call runs or is cancelled."""

    def start(self) -> None:
        start_thread(threading.Thread(target=self._run, name="distjob-libvirt"))

    def cancel(self) -> bool:
        """Prevent the call unless it has started, and return whether it is cancelled."""
        self._claims.append("cancel")
        return self._claims[0] == "cancel"

    def is_done(self) -> bool:
        """Return whether the call has returned or was cancelled."""
        return self.returned or self._claims[:1] == ["cancel"]

    def _run(self) -> None:
        self._claims.append("run")
        if self._claims[0] != "run":
            return
        try:
            self.result = self._invoke()
        except BaseException as error:  # noqa: BLE001  re-raised in the caller's thread
            self.error = error
        self.returned = True
        self._on_return()
