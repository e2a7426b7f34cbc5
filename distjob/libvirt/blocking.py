"""The blocking wrappers for libvirt domains.

A short call runs in the caller's thread. A long call (one that needs an async job) runs in a worker
thread, while the caller's thread reports progress and forwards abort requests.

A block is the body of ``with dom.job(...)``. `Held` describes the jobs that are held: ``held.long``
is the lease of the async job, and ``held.watch`` is its `JobMonitor`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from distjob.client import Client
from distjob.errors import DistjobError
from distjob.libvirt import proxy
from distjob.libvirt.destroy import TwoStepDestroy
from distjob.libvirt.job_monitor import JobMonitor
from distjob.libvirt.plan import Held, plan_requests
from distjob.libvirt.proxy import NOTHING_HELD, DomainSettings, GuardLike, PlannedCall, Proxy
from distjob.rules.jobs import (
    AgentJobLike,
    AsyncJobLike,
    JobLike,
    OnOwnerLoss,
    OnOwnerLossLike,
)
from distjob.validation import Seconds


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
            dom: A ``libvirt.virDomain``.

        Returns:
            A wrapper with the same methods, each of which first acquires its job.

        Raises:
            BadRequest: ``dom`` is not a libvirt domain.
        """
        return Domain(self._settings, dom)

    def createXML(self, conn: Any, xml: str, flags: int = 0) -> Domain:  # noqa: N802
        """Create and start a transient domain under an async ``start`` job.

        The job is no longer held when this method returns or raises.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            xml: The domain XML. Its ``<uuid>`` names the VM; a random one is added if missing.
            flags: The flags for ``virDomainCreateXML``.

        Returns:
            The wrapped domain.

        Raises:
            BadRequest: ``xml`` cannot be parsed.
            libvirt.libvirtError: libvirt failed to create the domain.
            DistjobError: The job was not granted (see `Client.begin_async`), or was lost.
        """
        return self._create(proxy.plan_create(conn, xml, flags))

    def restore(self, conn: Any, file: str, dxml: str | None = None, flags: int = 0) -> Domain:
        """Start a domain from a saved image under an async ``start`` job.

        The job is no longer held when this method returns or raises.

        Args:
            conn: The ``libvirt.virConnect`` of the host.
            file: The path of the image on that host. The VM's UUID is read from the image.
            dxml: Domain XML to use instead of the XML in the image.
            flags: The flags for ``virDomainRestoreFlags``.

        Returns:
            The wrapped domain.

        Raises:
            libvirt.libvirtError: libvirt failed to read the image or to restore the domain.
            DistjobError: The job was not granted (see `Client.begin_async`), or was lost.
        """
        return self._create(proxy.plan_restore(conn, file, dxml, flags))

    def _create(self, creation: proxy.Creation) -> Domain:
        runner = _CallRunner(self._settings, creation.vm, None)
        with runner.hold(creation.call, NOTHING_HELD) as held:
            return Domain(self._settings, creation.domain_from(runner.run(creation.call, held)))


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
    """

    def job(
        self,
        job: JobLike | AsyncJobLike | None = None,
        *,
        agent: AgentJobLike | None = None,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.RELEASE,
        api: str = "",
        wait: Seconds | None = None,
    ) -> AbstractContextManager[Held]:
        """Hold one job for several calls: ``with dom.job("modify") as held:``.

        Calls on this VM that the same thread or task makes inside the block run under the block's
        job. Such a call raises BadRequest if the job is too weak for it, and LeaseLost if the job
        is lost. In an async job, long calls of the same kind run under the job itself, and calls
        that need a sync job run as its nested steps.

        Args:
            job: A sync or async job type, or None to hold only an agent job.
            agent: A guest agent job to hold as well.
            mask: The sync jobs that an async job allows. Default: libvirt's mask for that kind.
            on_owner_loss: What happens to an async job if its owner's session ends. See
                `Client.begin_async`.
            api: A label that other clients see. Default: the job type.
            wait: The timeout in seconds. Default: the ``wait`` of the `Domains` object.

        Returns:
            A context manager that yields a `Held`. ``held.state`` is read after the grant.

        Raises:
            BadRequest: An argument is invalid, or the job conflicts with an enclosing block.
            DistjobError: On entry, the job was not granted. See `Client.begin`.
            libvirt.libvirtError: On entry, the domain no longer exists. The job has been ended.
        """
        call = proxy.plan_block(self.vm, job, agent, mask, api)
        return self._block(call, on_owner_loss, wait)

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

        Use this on the destination of a migration, or to recover after a crash.

        Args:
            kind: The expected type of the async job.
            api: A label that other clients see.

        Returns:
            A context manager that yields a `Held`.

        Raises:
            DistjobError: On entry, the job could not be adopted. See `Client.adopt`.
            libvirt.libvirtError: On entry, the domain no longer exists.
        """
        jobs, runner = self._settings.jobs, _CallRunner(self._settings, self.vm, self._domain)
        with (
            jobs.adopt(self.vm, kind, api=api) as lease,
            runner.monitored(
                runner.with_state(Held(lease=lease, long=lease, newest=lease))
            ) as held,
            self._enter_block(held),
        ):
            held.watch.in_background = proxy.runs_in_background(held.long.kind)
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
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.RELEASE,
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
        held.check()
        if not requests:
            # ``kind`` is the type of async job that the call needs, if any. The enclosing block
            # already holds that job, so only publish the name of the call as its phase.
            if call.needs.kind is not None:
                held.long.set_phase(call.label)
            yield held
            return
        options = {
            "api": call.api or call.label,
            "wait": self._wait,
            "labels": {} if self._domain is None else {"name": proxy.as_label(self._domain.name())},
            "on_owner_loss": self._on_owner_loss,
        }
        with ExitStack() as stack:
            for request in requests:
                lease = stack.enter_context(
                    request.open(self._settings.jobs, self._vm, held, options)
                )
                held = held.plus(request, lease)
                if request.kind is not None:
                    held = stack.enter_context(self.monitored(held))
            held.check()  # The enclosing block's job may have been lost during the wait.
            current = self.with_state(held)
            current.check()
            yield current

    def with_state(self, held: Held) -> Held:
        """Return ``held`` with the domain's current state. Raises libvirtError if it is gone."""
        return held if self._domain is None else held._replace(state=self._domain.state())

    @contextmanager
    def monitored(self, held: Held) -> Iterator[Held]:
        """Attach a `JobMonitor` to the async job of ``held``, so that abort requests reach libvirt.

        On exit, wait for a libvirt job that still runs in the background. If the body raised, abort
        that job first.
        """
        admit = partial(proxy.admit, self._settings, self._vm, held)
        monitor = JobMonitor(self._domain, threading.Event(), held, admit)
        held.long.on_abort(monitor.stop)
        held.long.on_lost(monitor.wakeup.set)
        held = held._replace(watch=monitor)
        try:
            yield held
        except BaseException:
            monitor.stop()
            if monitor.in_background and not held.long.ended:
                _monitor_until_done(held, monitor.has_ended)
            raise
        if monitor.in_background and not held.long.ended:
            _monitor_until_done(held, monitor.has_ended)
            monitor.raise_if_failed()

    def run(self, call: PlannedCall, held: Held) -> Any:
        """Call libvirt under the jobs in ``held``, and monitor the call if it is a long one."""
        invoke = proxy.guarded(self._settings, self._vm, held, call.invoke)
        # Only a call that needs an async job is monitored.
        if call.needs.kind is None:
            return invoke()
        if proxy.runs_in_background(call.needs.kind):
            invoke = held.watch.mark_background(invoke)
        future: Future[Any] = Future()
        future.add_done_callback(lambda _: held.watch.wakeup.set())
        worker = threading.Thread(
            target=_run_in_worker, args=(future, invoke), name="distjob-libvirt"
        )
        _monitor_until_done(held, future.done, worker.start, future.cancel)
        return future.result()


def _run_in_worker(future: Future[Any], invoke: Callable[[], Any]) -> None:
    """Run ``invoke`` and store its outcome in ``future``, unless that was cancelled."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(invoke())
    except BaseException as error:  # noqa: BLE001  re-raised in the caller's thread
        future.set_exception(error)


def _monitor_until_done(
    held: Held,
    is_done: Callable[[], bool],
    start: Callable[[], None] = proxy.noop,
    cancel: Callable[[], bool] = lambda: False,
) -> None:
    """Call ``start``, then report progress and forward abort requests until ``is_done()``.

    After an interruption such as Ctrl-C, try ``cancel``, which returns True if it prevented the
    start. Otherwise abort libvirt's job. The interruption is re-raised only when the job is done,
    so that the distjob job is held for as long as libvirt is working.
    """
    monitor: JobMonitor[threading.Event] = held.watch
    interrupted: BaseException | None = None

    def poll() -> None:
        monitor.wakeup.wait(monitor.interval)
        monitor.wakeup.clear()
        if not is_done() and (progress := monitor.poll()):
            # Progress is informational, and ending the job reports a lost lease.
            with suppress(DistjobError):
                held.long.set_progress(*progress)

    step = start
    while True:
        try:
            step()
        except BaseException as error:  # noqa: BLE001  raised below
            interrupted = error
            if not cancel():
                monitor.stop()
        if is_done():
            break
        step = poll
    if interrupted is not None:
        raise interrupted
