"""`install`: run each changing libvirt call of the process under its job.

The methods of patches.py plan and run a call as `Domains` does. They differ where a program that
knows nothing of jobs expects libvirt's behaviour; `run` has these cases.
"""

from __future__ import annotations

import atexit
import concurrent.futures.thread  # noqa: F401  for redis-py; fails once the main thread has ended
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import (
    AbstractContextManager,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias, TypeVar, cast
from weakref import WeakSet

from distjob._util.locks import signal_safe
from distjob._util.url import split_url
from distjob._virt.keepalive import parse_keepalive
from distjob.backend.runtime import run_sync
from distjob.config import Settings
from distjob.drivers.blocking import blocks_anyway
from distjob.errors import (
    ConfigError,
    DistjobError,
    JobTimeout,
    LeaseLost,
    OutcomeUnknown,
    QueueFull,
)
from distjob.libvirt._calls import blocks, definitions, proxy
from distjob.libvirt._calls.outer import Claim, OuterJobs
from distjob.libvirt._calls.plan import Held
from distjob.libvirt._calls.proxy import DomainSettings, PlannedCall
from distjob.libvirt._install.finalizers import JobProcess
from distjob.libvirt._install.patches import hub, is_patched, patch_libvirt
from distjob.libvirt._long.backups import KeptBackups
from distjob.libvirt._process import collector, green, native, signals
from distjob.libvirt._process.keepalive import kept_alive, set_process_keepalive
from distjob.libvirt._process.native import Direct
from distjob.libvirt._process.runtime import Event, JobStack, Step, Worker
from distjob.libvirt.blocking import Threads, run_outside_event_loop
from distjob.libvirt.runner import CallRunner
from distjob.rules.jobs import Job
from distjob.sync.client import Client, connect

log = logging.getLogger("distjob")

T = TypeVar("T")
Source: TypeAlias = str | os.PathLike[str] | Mapping[str, Any] | Settings | Client | None

_NO_STORE = (
    "the call was refused, because no distjob settings name a store. Set DISTJOB_CONFIG to a file"
    " with a section such as 'redis:', or pass the settings to install()"
)
_STOPS_A_BACKUP = (Job.ABORT, Job.DESTROY)
_STOP_DELAYS = (0.0, 0.05, 0.2, 0.5, 1.0)
"""Seconds before each look at stopped work, which ends only after ``abortJob`` has returned."""


def install(source: Source = None, *, keepalive: tuple[int, int] | None = None) -> None:
    """Put each call of this process that changes a domain under its job.

    This patches the methods of libvirt's classes and the functions of ``libvirt_qemu``, so it also
    applies to objects that already exist, but not to a function that was imported by its name
    before. Queries take no job. A call that gets no job raises a DistjobError that is also a
    ``libvirtError``, and does not reach libvirt. The exception is ``destroy``, which kills a guest
    without its job if QEMU has hung throughout the wait.

    The first changing call reads the settings and connects, and so does the first one after a fork.
    It is refused if the settings are invalid or name no store. Calling `install` again replaces
    the settings. Under eventlet or gevent, monkey-patch first.

    Args:
        source: The settings, as for `distjob.connect`, or an open client, which the caller remains
            responsible for closing. Default: the ``--store`` of an enclosing
            ``distjob libvirt exec``, or else the file that ``DISTJOB_CONFIG`` names.
        keepalive: The ``keepalive_interval`` and ``keepalive_count`` of libvirt's daemons, as for
            `Domains`. The event loop starts with the next connection, unless the program has
            registered one by then. The values also apply to each `Domains` that has none, and stay
            in force if a later call gives none.

    Raises:
        BadRequest: ``keepalive`` is invalid.
    """
    if keepalive is not None:
        set_process_keepalive(parse_keepalive(keepalive))
    if source is None:
        source = os.environ.get("DISTJOB_EXEC_STORE") or None
    if not _installations:
        patch_libvirt(run)
        hub.start()
        atexit.register(_close)
    _installations.append(_Installation(source))
    hub.prepare(is_patched)


# -- the client -----------------------------------------------------------------------------------


class _Process:
    """The state of an installation in one process. A forked child starts with a new one."""

    def __init__(self) -> None:
        self.connecting = signal_safe(threading.Lock())
        self.settings: DomainSettings | None = None
        self.backups = KeptBackups()
        self.same_store: WeakSet[Client] = WeakSet()
        """The program's own clients that are known to use the installation's store."""


class _Installation:
    """The settings of one call of `install`, and the client that each process opens with them."""

    def __init__(self, source: Source) -> None:
        self._source = _absolute(os.environ.get("DISTJOB_CONFIG") if source is None else source)
        self._processes: dict[int, _Process] = {}
        self._is_closed = False
        self.job_process = None if isinstance(source, Client) else JobProcess(self._source)

    @property
    def process(self) -> _Process:
        pid = os.getpid()
        return self._processes.get(pid) or self._processes.setdefault(pid, _Process())

    def settings(self) -> DomainSettings:
        """Return the settings of the runner. Connect if this process has no client yet."""
        process = self.process
        if process.settings is not None:
            return process.settings
        with collector.paused(), process.connecting:  # the imports would cause many collections
            if process.settings is None:
                process.settings = DomainSettings(
                    _CallersThread(), self._connect(), None, None, Job.MODIFY
                )
            return process.settings

    def _connect(self) -> Client:
        source = self._source or _absolute(os.environ.get("DISTJOB_CONFIG"))
        if isinstance(source, Client):
            return source
        if not source:
            raise ConfigError(_NO_STORE)
        return connect(source)

    def for_call(self) -> AbstractContextManager[_Installation]:
        """Return this installation. After `close`, the call of an exit handler gets its own."""
        return closing(_Installation(self._source)) if self._is_closed else nullcontext(self)

    def close(self) -> None:
        """Close this process's client."""
        self._is_closed = True
        process = self._processes.pop(os.getpid(), None)
        if process is not None and process.settings is not None:
            process.backups.close()
            if not isinstance(self._source, Client):
                with suppress(DistjobError):  # the session then expires
                    process.settings.jobs.close()


def _absolute(source: Source) -> Source:
    """Make the path of a settings file absolute: the program may change its directory."""
    is_path = isinstance(source, str) and source and not split_url(source)
    return Path(source).absolute() if is_path or isinstance(source, os.PathLike) else source  # type: ignore[arg-type]


def _close() -> None:
    for installation in _installations:
        installation.close()
    collector.clear_type_caches()


_installations: list[_Installation] = []
"""The last one is in force. The others may still have calls in progress."""


# -- one call under its job -----------------------------------------------------------------------


class _CallersThread(Threads):
    """Makes long calls in the caller's thread, as plain libvirt does, and polls in another."""

    async def run_worker(
        self, worker: Worker[T], wakeup: Event, step: Step, stop: Callable[[], object]
    ) -> None:
        if green.is_green():  # each call leaves the hub's thread anyway
            await super().run_worker(worker, wakeup, step, stop)
            return

        async def poll() -> None:
            while worker.running:
                await step()

        # Ctrl-C just after libvirt's return would hide that the call has succeeded.
        with signals.deferred(with_ctrl_c=True):
            try:
                join = self.spawn(poll)
            except RuntimeError as error:
                log.warning("distjob: a call runs without progress and abort requests: %s", error)
                join = proxy.noop
            worker.run()
            wakeup.set()
            join()


def run(vm: str, domain: Direct | None, call: PlannedCall) -> Any:
    """Make a changing call under its jobs. ``domain`` is None for a call on a connection."""
    if sys.is_finalizing() and (process := _installations[-1].job_process):
        return run_sync(_run_in_finalizer(process, vm, domain, call))
    collector.collect_if_due()
    in_block = any(blocks.all_open(vm))
    with signals.deferred(except_in_waits=in_block), kept_alive(call.conn, call.target):
        token = blocks_anyway.set(True)
        try:
            with _installations[-1].for_call() as installation:
                return _run_under_jobs(installation, vm, domain, call)
        finally:
            blocks_anyway.reset(token)


async def _run_in_finalizer(
    process: JobProcess, vm: str, domain: Direct | None, call: PlannedCall
) -> Any:
    checked = await definitions.prepare(Threads(), definitions.share(), vm, call)
    with process.holding(vm, call, has_domain=domain is not None):
        async with checked(Held()):
            return call.invoke()


def _run_under_jobs(
    installation: _Installation, vm: str, domain: Direct | None, call: PlannedCall
) -> Any:
    results = []

    def invoke() -> Any:
        results.append(call.invoke())
        return results[0]

    async def call_under(settings: DomainSettings, block: Held) -> None:
        runner, noted = (
            CallRunner(settings, vm, domain, needs_outer=True),
            call._replace(invoke=invoke),
        )
        if proxy.is_destroy(call):
            await runner.destroy_under_job(noted, block)
            return
        async with JobStack() as stack:
            result, held = await runner.call_under(noted, block, stack)
            results[:] = [native.raw_of(result)]
            if block.long is None and held.watch is not None and held.watch.in_background:
                installation.process.backups.keep(vm, held, stack)

    try:
        with _enclosing(installation, vm) as (settings, block):
            run_outside_event_loop(call_under(settings, block))
    except (LeaseLost, OutcomeUnknown, JobTimeout, QueueFull) as error:
        if not results:
            raise
        # The program would take an error to mean that nothing has changed, and might roll back.
        log.warning("VM %r: %s has succeeded, but its job has failed: %s", vm, call.label, error)
    if call.needs.job in _STOPS_A_BACKUP:
        installation.process.backups.await_end(vm)
        # Another process may have begun the work, and no later call may meet its orphan.
        for delay in _STOP_DELAYS:
            time.sleep(delay)
            if run_sync(CallRunner(installation.settings(), vm, None).reconcile(call)) is not False:
                break
    return results[0]


@contextmanager
def _enclosing(installation: _Installation, vm: str) -> Iterator[tuple[DomainSettings, Held]]:
    """Yield the settings for a call, and the jobs of the caller's block in the same store."""
    own, same_store = installation.settings(), installation.process.same_store
    for settings, held in blocks.all_open(vm):
        if settings.jobs not in same_store:
            held.check()
            leases = filter(None, (held.outer, held.long, held.lease, held.newest))
            check = partial(proxy.admit, own, vm, held)
            claim = Claim([(lease.ticket, lease.fence) for lease in leases], check)
            if not (outer := OuterJobs(claim, cast("Client", own.jobs).status(vm))).is_valid:
                continue
            if not isinstance(settings.jobs, Client):
                with blocks.calling(settings, vm, own.runtime):
                    yield own, Held().inside(outer)
                return
            same_store.add(settings.jobs)
        with blocks.calling(settings, vm) as block:
            yield settings, block
        return
    yield own, Held()
