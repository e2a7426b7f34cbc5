"""The blocking client, and `connect`.

Each method validates its arguments, picks the connection for the VM, and runs a protocol operation
in the caller's thread. The job rules are in `distjob.rules`; waiting and retrying are in
`distjob.protocol`.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from os import PathLike
from types import TracebackType
from typing import Any, Literal, Never, Self, cast
from weakref import WeakSet

from distjob import reservations
from distjob._clients.base import (
    BaseClient,
    drop_unreturned,
    extensions,
    merge_placements,
    merge_statuses,
)
from distjob._util import clock, failover
from distjob._util.durations import Seconds, check_hold, check_wait
from distjob._util.exhaustion import naming_limits
from distjob._util.names import check_spelling, check_vm
from distjob.backend.identity import Identity
from distjob.config import Settings, open_backend
from distjob.config._selection import loader, settings_to_use
from distjob.config.hints import refuse_keywords
from distjob.config.opening import identities_of
from distjob.drivers import arguments
from distjob.drivers.blocking import Cancellation, Connection, Runner, run_plan
from distjob.errors import BackendUnavailable, BadRequest, DistjobError
from distjob.history import protocol as history_ops
from distjob.history.rules import History, HistorySettings
from distjob.history.times import TimeLike, parse_period
from distjob.hooks import Hook
from distjob.limits import arguments as resource_args
from distjob.limits import protocol as limits_ops
from distjob.limits.arguments import Limits
from distjob.limits.kind import PermitStatus
from distjob.limits.status import ResourceStatus, resource, resources, vm_status, vm_statuses
from distjob.placement import protocol as placement_ops
from distjob.placement import twin_jobs
from distjob.placement.given_up import end_or_report
from distjob.placement.machines import check_one_machine
from distjob.placement.rules import Placement, check_host, check_powered_off
from distjob.protocol.begin_many import Item
from distjob.protocol.effects import Op
from distjob.protocol.requests import AdoptRequest, JobRequest, Request
from distjob.protocol.state import ClientState
from distjob.protocol.status import orphans
from distjob.protocol.sweep import sweep
from distjob.rules.jobs import (
    AgentJobLike,
    AnyJobLike,
    AsyncJobLike,
    JobLike,
    OnOwnerLoss,
    OnOwnerLossLike,
)
from distjob.rules.status import JobStatus, VMStatus
from distjob.store import Store
from distjob.sync.forks import ProcessRouters, Router, is_uwsgi_master, settings_for_children
from distjob.sync.lease import AsyncJobLease, Lease, Leases, ResourceLease, _StepLease
from distjob.sync.sharded import ShardRouter, SingleRouter

log = logging.getLogger("distjob")

_connected: WeakSet[Client] = WeakSet()
"""The clients from `connect`. A later override of the settings applies to them, too."""


class Client(BaseClient):
    """Begins, inspects and manages the jobs of all VMs in one namespace.

    Create a client with `connect`, or directly from a store that you have opened. The client keeps
    one session per shard alive in background threads. Close it with `close` or a ``with`` block.

    A client is thread-safe. One from `connect` also works in a forked child, where it opens a
    session of its own on first use. The child holds none of its parent's leases. A client on a
    store or a gRPC channel that you have opened, or on the memory store, raises ClientClosed there.
    """

    _settings: Settings
    """The settings that the program has named. Only a client from `connect` has them."""

    @property
    def _router(self) -> Router:  # type: ignore[override]
        return self._routers.current()

    def __init__(
        self,
        store: Store,
        *,
        controller: str = "",
        ttl: float = 10.0,
        wait: float = 30.0,
        max_queued: int = 0,
        limits: Mapping[str, int] | None = None,
        hooks: Iterable[Hook] = (),
        history: HistorySettings | bool = False,
    ) -> None:
        """Open a session in ``store``.

        Args:
            store: An open store. The client closes it in `close`, or if this call fails.
            controller: The name of this process, for display. The default is the host name.
            ttl: The session's lifetime in seconds. If this process dies or is cut off from the
                store, its jobs end after this time.
            wait: The default timeout of `begin` and related methods, in seconds.
            max_queued: A begin raises QueueFull if the VM already has this many holders and
                waiters. 0 means no limit.
            limits: The limits of resources by shell pattern, such as ``{"*/out": 2}``; see
                `acquire`.
            hooks: Functions that receive the client's events; see `distjob.hooks`.
            history: Whether to record jobs for `history`, or the limits with which to do so.

        Raises:
            BackendUnavailable: The store is unreachable.
            BadRequest: An argument is invalid.
        """
        arguments.check_store(store, "Client", "distjob.connect")
        try:
            self._limits = resource_args.check_limits(limits)
        except BadRequest:
            store.close()
            raise
        options: dict[str, Any] = {
            "controller": controller,
            "ttl": ttl,
            "wait": wait,
            "max_queued": max_queued,
            "hooks": hooks,
            "extensions": extensions(history),
        }
        self._routers = ProcessRouters(SingleRouter(Connection(store, **options)))

    @classmethod
    def _from_shards(cls, openers: Sequence[Callable[[], Store]], **options: Any) -> Self:
        """Create a client for several shards. The arguments are those of `ShardRouter`."""
        client = cls.__new__(cls)
        client._limits = resource_args.check_limits(options.get("limits"))
        client._routers = ProcessRouters(ShardRouter(openers, **_connection_options(options)))
        return client

    # -- beginning jobs ----------------------------------------------------------------------------

    def begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        labels: Mapping[str, str] | None = None,
        limits: Limits | None = None,
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        """Begin a sync job, waiting until it is granted.

        If this raises, you do not hold the job. After OutcomeUnknown or Ctrl-C, the client
        withdraws the request in the background. The libvirt equivalent is ``virDomainObjBeginJob``.

        Args:
            vm: The VM's name, 1 to 255 bytes of UTF-8. Write a UUID as ``str(uuid.UUID)`` does.
            job: A `Job` or its string value. `Job.ASYNC` and `Job.ASYNC_NESTED` are not allowed.
            agent: A guest agent job to hold together with the sync job.
            api: A description of your operation, shown to callers that wait for you. The default is
                the job's name.
            labels: Texts that describe the job, shown as `JobStatus.labels`: at most 16, with keys
                of 1 to 63 and values of up to 255 printable characters.
            limits: The resources in which the job needs a permit; see `acquire`. For each name,
                give a limit, None for the limit in the settings, "shared" or "exclusive". A list of
                names means None for each. The call takes the job and all permits, or nothing. It
                holds no job while it waits for a permit. The lease is lost if a permit is lost.
            wait: The timeout for all waiting in this call, in seconds or as a timedelta. None means
                the client's default, which is 30 s unless configured. ``math.inf`` means the
                maximum, one year.
            hold: A time limit, in seconds or as a timedelta, after which the lease is lost even
                though the session is alive. Use it for code that might hang. None means no limit.
            cancel: An event that cancels the wait when it is set. Only the blocking API has this
                argument; on asyncio, cancel the task.

        Returns:
            The lease. End it with `Lease.end`, or use it as a context manager.

        Raises:
            JobTimeout: The job was not granted in time. The error names the blocking holders.
            QueueFull: The VM's queue is at its limit.
            JobEvicted: An operator removed the request.
            JobCancelled: ``cancel`` was set.
            BadRequest: An argument is invalid.
            BackendUnavailable: The store is unreachable.
            OutcomeUnknown: The store did not reply to the request.
            RecordError: The VM's record cannot be read.
            ClientClosed: The client is closed.

        Example:
            Change a VM under a job, as docs/howto/jobs.md explains::

                with jobs.begin("vm-42", "modify", api="attach-disk", wait=5) as lease:
                    print("attach the disk with", lease.fence)
        """
        check_spelling(vm)
        request = arguments.sync_request(vm, job, agent, api, labels=labels)
        if limits is not None:
            return self._begin_items([Item(check_vm(vm), request)], wait, hold, cancel, limits)[vm]
        connection, wait = self._route_request(vm, request, wait, cancel)
        return Lease(connection.runner, self)._begin(vm, request, wait, hold, cancel)

    def try_begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        labels: Mapping[str, str] | None = None,
        hold: Seconds | None = None,
    ) -> Lease | None:
        """Begin a sync job if it can start now, without waiting.

        The libvirt equivalent is ``virDomainObjBeginJobNowait``.

        Args:
            vm: The VM's name.
            job: A `Job` or its string value.
            agent: A guest agent job to hold together with the sync job.
            api: A description of your operation, as for `begin`.
            labels: Texts that describe the job, as for `begin`.
            hold: The time limit of the lease, as for `begin`.

        Returns:
            The lease, or None if the job would have to wait. The result is also None while Redis
            pauses grants after a failover.

        Raises:
            QueueFull: The VM's queue is at its limit. ``max_queued`` applies here too.
            DistjobError: Any other error of `begin` except JobTimeout. The job is not held.
        """
        check_spelling(vm)
        connection = self._router.route(vm)
        lease = Lease(connection.runner, self)
        request = arguments.sync_request(vm, job, agent, api, labels=labels).with_on_granted(
            lease._attach
        )
        lease._acquire(arguments.begin_now(connection.state, vm, request, hold))
        return lease if lease._granted else None

    def begin_agent(
        self,
        vm: str,
        job: AgentJobLike,
        *,
        api: str = "",
        labels: Mapping[str, str] | None = None,
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        """Begin a guest agent job, waiting until it is granted.

        Async jobs never block it. The libvirt equivalent is ``virDomainObjBeginAgentJob``.

        Args:
            vm: The VM's name.
            job: An `AgentJob` or its string value.
            api: A description of your operation, as for `begin`.
            labels: Texts that describe the job, as for `begin`.
            wait: The timeout, as for `begin`.
            hold: The time limit of the lease, as for `begin`.
            cancel: An event that cancels the wait, as for `begin`.

        Returns:
            The lease.

        Raises:
            DistjobError: Any error of `begin`. The job is not held.
        """
        check_spelling(vm)
        request = arguments.agent_request(vm, job, api, labels=labels)
        connection, wait = self._route_request(vm, request, wait, cancel)
        return Lease(connection.runner, self)._begin(vm, request, wait, hold, cancel)

    def begin_async(
        self,
        vm: str,
        kind: AsyncJobLike,
        *,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        on_error: Literal["end", "detach"] | None = None,
        api: str = "",
        labels: Mapping[str, str] | None = None,
        limits: Limits | None = None,
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> AsyncJobLease:
        """Begin an async job, such as a migration, waiting until it is granted.

        "Async" is libvirt's term for a long-running job and is unrelated to asyncio. The job starts
        when the sync slot is free, but does not occupy that slot. Do its work in nested jobs with
        `AsyncJobLease.nested`. ``max_queued`` does not apply to it. The libvirt equivalent is
        ``virDomainObjBeginAsyncJob``.

        Args:
            vm: The VM's name.
            kind: An `AsyncJob` or its string value.
            mask: The sync jobs that others can begin while this job runs. The default is
                ``query, destroy, abort``. `Job.DESTROY` is always allowed. You can change the mask
                later with `AsyncJobLease.allow`.
            on_owner_loss: What happens if this client dies or closes, or if ``hold`` expires.
                By default, the job and its mask stay until a controller calls `adopt` or `discard`.
                Pass "release" for work that stops with its owner and leaves nothing to repair.
            on_error: Overrides the rule in `AsyncJobLease` for an exception that leaves the
                ``with`` block. "detach" keeps the job even before its work has begun. "end" ends
                it even afterwards, unless the owner is being stopped or the store has failed.
            api: A description of your operation, as for `begin`.
            labels: Texts that describe the job, as for `begin`.
            limits: The resources in which the job needs a permit, as for `begin`. The permits stay
                taken while the job is orphaned or detached, and pass to its next owner.
            wait: The timeout, as for `begin`.
            hold: The time limit of the lease, as for `begin`.
            cancel: An event that cancels the wait, as for `begin`.

        Returns:
            The lease of the async job.

        Raises:
            DistjobError: Any error of `begin`. The job is not held.

        Example:
            The VM stays locked if its backup is interrupted; see docs/howto/async-jobs.md::

                with jobs.begin_async("vm-42", "backup") as backup:
                    with backup.nested():
                        print("take a snapshot")
                    backup.set_phase("copy")
                    print("copy the snapshot")
        """
        check_spelling(vm)
        request = arguments.async_request(
            vm, kind, mask, on_owner_loss, api, labels=labels, on_error=on_error
        )
        if limits is not None:
            leases = self._begin_items([Item(check_vm(vm), request)], wait, hold, cancel, limits)
            return cast("AsyncJobLease", leases[vm])
        connection, wait = self._route_request(vm, request, wait, cancel)
        return AsyncJobLease(connection.runner, self)._begin(vm, request, wait, hold, cancel)

    def begin_many(
        self,
        jobs: Mapping[str, AnyJobLike],
        *,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        on_error: Literal["end", "detach"] | None = None,
        api: str = "",
        labels: Mapping[str, Mapping[str, str]] | None = None,
        limits: Limits | None = None,
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Leases:
        """Begin one job on each of several VMs, either all of them or none.

        The jobs are begun one at a time, sorted by VM name. All clients use this order, so calls of
        this method cannot deadlock with each other. Do not hold other jobs that they may wait for.

        A job that is lost during the wait for a later one is requested again. If it is an async job
        that was or may have been aborted, the call raises JobEvicted or BackendUnavailable instead.
        A sync job is also released and requested again if, during that wait, it would block the
        nested jobs of an async job for more than 0.5 s.

        If this raises, you hold none of the jobs. After OutcomeUnknown or Ctrl-C, the client
        withdraws the requests in the background.

        Args:
            jobs: The job for each VM name. A job is a `Job` or its string value, an `AgentJob`, a
                ``(Job, AgentJob)`` pair to hold together, or an `AsyncJob` or its string value.
            on_owner_loss: As for `begin_async`. It applies to the async jobs, once all jobs are
                held.
            on_error: As for `begin_async`. It applies to the async jobs, when an exception leaves
                the ``with`` block. Sync and agent jobs always end with the block.
            api: A description of your operation, as for `begin`. It applies to all of the jobs.
            labels: For each VM name, the labels of its job, as for `begin`.
            limits: Resources, as for `begin`. The call takes one permit in each, for all of the
                jobs together, and keeps it until the last job has ended.
            wait: The timeout for all of the jobs together, as for `begin`.
            hold: The time limit of the leases, as for `begin`. It starts when all jobs are held.
            cancel: An event that cancels the wait, as for `begin`.

        Returns:
            The leases, by VM name.

        Raises:
            LeaseLost: A job was lost, and no time was left to request it again.
            DistjobError: Any error of `begin`, for the VM that failed. JobTimeout and QueueFull
                name that VM in ``vm`` and its holders in ``blockers``.
        """
        items = arguments.many_requests(jobs, api, labels, on_owner_loss, on_error)
        for item in items:
            check_spelling(item.name)
        leases = self._begin_items(items, wait, hold, cancel, limits)
        return Leases({vm: leases[vm] for vm in jobs})

    def _begin_items(
        self,
        items: Sequence[Item],
        wait: Seconds | None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
        limits: Limits | None = None,
    ) -> dict[str, Lease]:
        """Begin all of ``items``, which are sorted by VM name, with their permits, or none."""
        started = clock.monotonic()
        timeout = self._state.wait if wait is None else check_wait(wait)
        hold_limit = math.inf if hold is None else check_hold(hold)
        cancellation = None if cancel is None else Cancellation.for_many(cancel, items)
        if cancel is not None and limits and len(items) == 1:
            cancellation = Cancellation.for_job(cancel, *items[0])
        deadline = started + timeout
        permits = self._route_permits(limits, items[0].request.api, deadline, cancellation)
        leases: dict[str, Lease] = {}
        requests = []
        for item in items:
            runner = self._route_item(item, deadline, cancellation)
            is_async = isinstance(item.request, JobRequest) and item.request.kind
            lease_class = AsyncJobLease if is_async else Lease
            lease = leases[item.name] = lease_class(runner, self)
            requests.append((runner, item.with_on_granted(lease._attach)))
        try:
            run_plan(
                limits_ops.begin_limited(permits, requests, started, timeout, hold_limit),
                cancellation,
            )
        except BaseException:
            drop_unreturned(leases.values())
            raise
        return leases

    def _route_permits(
        self, limits: Limits | None, api: str, deadline: float, cancellation: Cancellation | None
    ) -> Sequence[tuple[Runner, Item]]:
        """Return the request for each permit in ``limits``, with the runner of its shard."""
        wanted = resource_args.permit_items(limits, self._limits, api)
        return [(self._route_item(item, deadline, cancellation), item) for item in wanted]

    def _route_item(self, item: Item, deadline: float, cancellation: Cancellation | None) -> Runner:
        """Return the runner of the item's shard, and wait for the shard until ``deadline``."""
        wait = max(0.0, deadline - clock.monotonic())
        connection, _ = self._router.route_waiting(item.name, wait, cancellation)
        return connection.runner

    def _route_request(
        self, name: str, request: Request, wait: Seconds | None, cancel: threading.Event | None
    ) -> tuple[Connection, Seconds | None]:
        """Wait for the shard of ``name``. Return its connection and the rest of ``wait``."""
        cancellation = None if cancel is None else Cancellation.for_job(cancel, name, request)
        return self._router.route_waiting(name, wait, cancellation)

    # -- operations that an engine runs in steps ---------------------------------------------------

    def reserve(
        self,
        vm: str,
        kind: AsyncJobLike,
        *,
        operation: str,
        mask: Iterable[JobLike] | None = None,
        api: str = "",
        labels: Mapping[str, str] | None = None,
        limits: Limits | None = None,
        wait: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> str:
        """Reserve a VM for an operation that a task queue or a workflow engine runs in steps.

        This begins an async job that belongs to no process, and that never expires. Run each step
        with `begin_step`, and free the VM with `end_reservation`. It is safe to repeat this call:
        while the reservation exists, a repeat returns the same ticket and changes nothing.

        Args:
            vm: The VM's name.
            kind: An `AsyncJob` or its string value.
            operation: The engine's id for the operation, 1 to 255 printable characters. Never use
                an id again for another operation on this VM.
            mask: The sync jobs that others can begin meanwhile, as for `begin_async`.
            api: A description of the operation, as for `begin`.
            labels: Texts that describe the job, as for `begin`. Each step gets them.
            limits: Resources, as for `begin`. The permits stay taken until the reservation ends.
            wait: The timeout, as for `begin`.
            cancel: An event that cancels the wait, as for `begin`.

        Returns:
            The job's ticket, with which `abort`, `discard` and `evict` select it during all steps.

        Raises:
            JobTimeout: The VM is busy, and was not reserved.
            StepRefused: The operation is over. The VM was not reserved.
            BadRequest: An argument is invalid, or the operation has a job of another type.
            DistjobError: Any other error of `begin`, or LeaseLost. The VM may be reserved, as after
                an interruption. Repeat the call, or call `end_reservation`.

        Example:
            Each call can run in a task of its own, as docs/howto/engines.md explains::

                jobs.reserve("vm-42", "maintenance", operation="resize-17")
                with jobs.begin_step("vm-42", operation="resize-17", step=1, hold=60) as lease:
                    print("resize the disk with", lease.fence)
                jobs.end_reservation("vm-42", operation="resize-17", last_step=1)
        """
        target = reservations.check_operation(vm, operation)
        request = arguments.async_request(vm, kind, mask, OnOwnerLoss.RELEASE, api, labels=labels)
        deadline = clock.monotonic() + (self._state.wait if wait is None else check_wait(wait))
        cancellation = None if cancel is None else Cancellation.for_job(cancel, vm, request)
        permits = self._route_permits(limits, request.api, deadline, cancellation)
        runner = self._route_item(Item(target.vm, request), deadline, cancellation)
        plan = reservations.reserve(runner, target, request, permits, deadline)
        return run_plan(plan, cancellation)

    def begin_step(
        self,
        vm: str,
        *,
        operation: str,
        step: int,
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> AsyncJobLease:
        """Become the owner of a reserved job for one step of its operation.

        The call waits while an earlier attempt or step still has the job, and while the store
        pauses grants or is unreachable. The lease has a newer fence than all earlier steps, and the
        job's labels, phase, permits and abort request.

        Use the lease in a ``with`` block. The VM stays reserved however the step ends: by leaving
        the block, by the lease's ``end``, by an exception, or by a crash.

        Args:
            vm: The VM's name.
            operation: The id that was passed to `reserve`.
            step: The number of the step, 0 or more. A step can be repeated until a step with a
                higher number has begun. Give a rollback a higher number than the steps it undoes.
            wait: The timeout, as for `begin`.
            hold: The time limit of the step, as for `begin`. After it, a retry can get the job
                although this attempt hangs.
            cancel: An event that cancels the wait, as for `begin`.

        Returns:
            The lease of the async job.

        Raises:
            StepRefused: A later step has begun, or the operation has no reservation.
            JobTimeout: An earlier attempt still has the job, or the store pauses grants.
            DistjobError: Any other error of `begin`. The job is not held, and a retry is safe.
        """
        target = reservations.check_operation(vm, operation)
        text = f"{target}: the wait for step {step} was cancelled by its caller"
        cancellation = None if cancel is None else Cancellation(cancel, text, vm=target.vm)
        connection, wait = self._router.route_waiting(vm, wait, cancellation)
        lease = _StepLease(connection.runner, self)
        adoption = reservations.begin_step(
            connection.state, target, step, wait=wait, hold=hold, on_granted=lease._attach
        )
        return lease._acquire(adoption, cancellation)

    def end_reservation(
        self, vm: str, *, operation: str, last_step: int, wait: Seconds | None = None
    ) -> None:
        """End the job of an operation, which frees its VM and its permits.

        The call waits like `begin_step`. A repeat succeeds, and never affects another job of the
        VM. Call this outside of a step's block, or it waits for that step.

        The call also succeeds if the VM was never reserved for this id, and then logs a warning if
        ``last_step`` is above 0. The operation cannot reserve the VM afterwards, even if its call
        of `reserve` has not arrived yet.

        Args:
            vm: The VM's name.
            operation: The id that was passed to `reserve`.
            last_step: The number of the step after which the operation ends. If a higher step has
                begun, such as a rollback, this call is late and is refused. If your steps start
                at 1, then 0 ends only an operation that has not begun a step.
            wait: The timeout, as for `begin`.

        Raises:
            StepRefused: A step after ``last_step`` has begun, or an operator has removed the job.
            JobTimeout: A step still has the job, or the store pauses grants.
            DistjobError: Any other error of `begin`, or LeaseLost. Repeat the call.
        """
        target = reservations.check_operation(vm, operation)
        connection, wait = self._router.route_waiting(vm, wait)
        ending = reservations.end(connection.state, target, last_step, wait)
        if warning := connection.runner.run(ending):
            log.warning("%s", warning)

    # -- jobs of other controllers -----------------------------------------------------------------

    def adopt(
        self,
        vm: str,
        kind: AsyncJobLike,
        *,
        ticket: str | None = None,
        on_error: Literal["end", "detach"] | None = None,
        api: str = "",
        hold: Seconds | None = None,
    ) -> AsyncJobLease:
        """Take over an async job that was detached or whose owner has died.

        This does not wait in the queue. The job keeps its phase, progress, labels and mask, and
        gets a new, larger token. It stays if you die too. Its permits in resources pass to you.
        If this raises, you do not hold the job. If the call is cancelled, the job remains without
        an owner, possibly with a new ticket. The libvirt equivalent is
        ``qemuDomainObjStartJobPhase``.

        If ``distjob run`` or ``distjob hold`` has locked both a guest's name and its UUID, either
        selects the job. The lease is for the UUID, and its end frees both.

        Args:
            vm: The VM's name.
            kind: The expected type of the job, an `AsyncJob` or its string value.
            ticket: The expected `JobStatus.ticket` of the job, or the ticket that
                `distjob.worker.accept` returned. None accepts any ticket.
            on_error: As for `begin_async`. By default, any exception detaches an adopted job.
            api: A description of your operation, as for `begin`.
            hold: The time limit of the lease, as for `begin`. It starts at the adoption. When it
                expires, the job stays without an owner.

        Returns:
            The lease of the async job.

        Raises:
            NotOwner: The job's owner is alive, or another controller adopted the job first.
            WrongJob: No async job is running, or it has another type or ticket.
            DistjobError: Any other error of `begin`.
        """
        request = arguments.adopt_request(vm, kind, ticket, api, on_error, hold=hold)
        with suppress(twin_jobs.MayHaveMainJob):
            return self._adopt(vm, twin_jobs.first_adoption(request))
        connection = self._router.route(vm)
        vm, request = connection.runner.run(twin_jobs.redirect(connection.state, vm, request))
        return self._adopt(vm, request)

    def _adopt(self, vm: str, request: AdoptRequest) -> AsyncJobLease:
        connection = self._router.route(vm)
        lease = AsyncJobLease(connection.runner, self)
        request = request.with_on_granted(lease._attach)
        return lease._acquire(limits_ops.adopt(connection.state, check_vm(vm), request))

    def abort(self, vm: str, *, ticket: str | None = None, reason: str = "") -> JobStatus:
        """Ask the VM's async job to stop.

        The owner is notified immediately and decides whether to stop. This call needs no slot and
        does not wait, even during a nested job. If the job has no owner, the request is kept
        for the job's next owner. The libvirt equivalent is ``virDomainAbortJob``.

        If no async job is running, this evicts the oldest waiting request for one with ``limits=``.
        Its call raises JobEvicted, and the result is that waiter, whose ``slot`` is None.

        Args:
            vm: The VM's name.
            ticket: A `JobStatus.ticket` of the job, which can be from before an adoption, or the
                ticket that `distjob.worker.accept` returned. None accepts any job.
            reason: An explanation for display, at most 255 printable characters.

        Returns:
            The job's status before this request. Its ``abort`` is None unless there was an earlier
            request. In that case the earlier request stays in effect instead of yours.

        Raises:
            WrongJob: No async job is running, or ``ticket`` belongs to another job.
            JobTimeout: The mask does not allow an abort now. ``begin(vm, "abort")`` waits until it
                does.
            BackendUnavailable: The store is unreachable. The abort was not requested.
            OutcomeUnknown: The store did not confirm it. It is safe to call this again.
        """
        connection = self._router.route(vm)
        return connection.runner.run(arguments.abort(connection.state, vm, reason, ticket))

    def discard(self, vm: str, *, ticket: str | None = None) -> JobStatus:
        """End an async job that was detached or whose owner has died.

        Its nested jobs are evicted with it, and its permits in resources are freed. If a command
        has locked both a guest's name and its UUID, either selects the job, and both are freed.

        Args:
            vm: The VM's name.
            ticket: The expected `JobStatus.ticket` of the job, or the ticket that
                `distjob.worker.accept` returned. None accepts any ticket.

        Returns:
            The status of the discarded job.

        Raises:
            WrongJob: No async job is running, or it has another ticket.
            NotOwner: The job's owner is alive.
            BackendUnavailable: The store is unreachable. Nothing has changed.
            OutcomeUnknown: The store did not confirm it. It is safe to call this again. If the
                error's ``vm`` is the guest's other name, only that name may still be locked.
        """
        connection = self._router.route(vm)
        return connection.runner.run(arguments.discard(connection.state, vm, ticket))

    def evict(self, vm: str, tickets: Iterable[str], *, reason: str = "") -> Sequence[JobStatus]:
        """Remove held jobs or waiting requests by force. This is meant for operators.

        Holders lose their leases and are notified immediately. They may still be working on the VM,
        and only a guard can stop them. Evicting an async job also evicts its nested jobs. Waiters
        get JobEvicted. A command's job on both a guest's name and its UUID is removed from both.

        Args:
            vm: The VM's name.
            tickets: The `JobStatus.ticket` of each job or request to remove, or the ticket that
                `distjob.worker.accept` returned.
            reason: An explanation that waiters receive, at most 255 printable characters.

        Returns:
            The status of each job that was found and removed.

        Raises:
            BadRequest: ``tickets`` is empty, or an argument is invalid.
            BackendUnavailable: The store is unreachable. Nothing has changed.
            OutcomeUnknown: The store did not confirm it. The jobs may have been removed.
        """
        connection = self._router.route(vm)
        return connection.runner.run(arguments.evict(connection.state, vm, tickets, reason))

    # -- inspection and cleanup --------------------------------------------------------------------

    def status(self, vm: str) -> VMStatus:
        """Read the holders and waiters of one VM. This needs no job.

        Args:
            vm: The VM's name.

        Returns:
            A snapshot of the VM's jobs. After the VM's own queue, its ``waiters`` have a
            `PermitWaiter` for each request that waits for a permit.

        Raises:
            BadRequest: The name is invalid.
            BackendUnavailable: The store is unreachable.
            RecordError: The VM's record cannot be read.
            ClientClosed: The client is closed.
        """
        connection = self._router.route(vm)
        return connection.runner.run(vm_status(connection.state, check_vm(vm)))

    def wait_idle(self, vm: str, wait: Seconds | None = None) -> None:
        """Wait until the VM has no live holder and no async job without an owner.

        This takes no job, so another one can begin at any moment. To change the VM, use `begin`.
        The call reads the VM about once a second, and removes the jobs of expired sessions.

        Args:
            vm: The VM's name.
            wait: The timeout, as for `begin`. None means the client's default.

        Raises:
            JobTimeout: The VM is still busy, or on a manual hold. The error has the ``holders``.
                It is ``paused`` if the store may have lost a holder, as after a Redis failover.
            DistjobError: Any error of `status`. The call retries an unreachable store until the
                timeout.
        """
        connection, wait = self._router.route_waiting(vm, wait)
        connection.runner.run(arguments.wait_idle(connection.state, vm, wait))

    def history(
        self, vm: str, *, since: TimeLike | None = None, at: TimeLike | None = None
    ) -> History:
        """Read the past and present jobs of one VM. This needs no job and no setting.

        Only controllers with the ``history`` setting record their jobs. The job of another
        controller appears about a second after its end.

        Args:
            vm: The VM's name.
            since: Omit the jobs that ended before this time. It is text such as ``"03:12"``,
                ``"yesterday 03:12"`` or ``"2h ago"``, a datetime, or seconds since the epoch; see
                `distjob.history.times.parse_time`.
            at: Return only the jobs that were held or waited for at this time. ``"03:12"`` covers
                that whole minute.

        Returns:
            The entries, oldest first, and the known gaps.

        Raises:
            BadRequest: An argument is invalid.
            BackendUnavailable: The store is unreachable.
            RecordError: The VM's record or its history cannot be read.
            ClientClosed: The client is closed.
        """
        connection = self._router.route(vm)
        operation = history_ops.read(connection.state, check_vm(vm), *parse_period(since, at))
        return connection.runner.run(operation)

    def list(self) -> Sequence[VMStatus]:
        """Read the status of every VM that has a holder or a waiter.

        The VMs are not all read at the same instant.

        Returns:
            The statuses, sorted by VM name. A VM whose record cannot be read is included, with the
            reason in `VMStatus.unreadable`.

        Raises:
            BackendUnavailable: The store, or one of its shards, is unreachable.
            RecordError: The store as a whole is damaged.
            ClientClosed: The client is closed.
        """
        return self._run_on_all_shards(vm_statuses)

    def orphans(self) -> Sequence[VMStatus]:
        """Find the VMs whose async job has no owner, and can be adopted or discarded.

        Returns:
            The status of each such VM. Manual holds (``distjob hold``) and VMs whose records cannot
            be read are omitted. A job on both a guest's name and its UUID appears under the UUID.

        Raises:
            DistjobError: Any error of `list`.
        """
        return self._run_on_all_shards(orphans)

    def sweep(self) -> Sequence[VMStatus]:
        """Remove the jobs and requests of expired sessions from all VMs and resources.

        You rarely need to call this. Each request does the same for its own VM, and one client per
        namespace sweeps about once a minute. Async jobs with ``on_owner_loss="orphan"`` are kept as
        orphans. Records that cannot be read are left unchanged. The call also reads all histories,
        and removes their expired entries.

        Returns:
            For each affected VM, a status that lists the removed jobs and requests. Removals from
            resources are reported only to the hooks and the log.

        Raises:
            BackendUnavailable: The store, or one of its shards, is unreachable.
            OutcomeUnknown: The store did not reply.
            ClientClosed: The client is closed.
        """
        return self._run_on_all_shards(sweep)

    def _run_on_all_shards(
        self, operation: Callable[[ClientState], Op[Sequence[VMStatus]]]
    ) -> Sequence[VMStatus]:
        results = [
            connection.runner.run(operation(connection.state))
            for connection in self._router.open_all()
        ]
        return merge_statuses(results)

    # -- resources ---------------------------------------------------------------------------------

    def acquire(
        self,
        name: str,
        *,
        limit: int | None = None,
        shared: bool = False,
        api: str = "",
        labels: Mapping[str, str] | None = None,
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> ResourceLease:
        """Take one permit in a resource, or all of it, waiting until the request is granted.

        Without ``limit`` and ``shared``, the request is exclusive: there is no other holder.
        Requests are granted in the order of their arrival. Resources need not be created, and their
        names are separate from those of VMs.

        A shared request is granted if fewer permits are taken than the smallest of these limits:
        ``limit``, the client's ``limits`` that match the name, and the limits of the holders.

        If this raises, you hold no permit. After OutcomeUnknown or Ctrl-C, the client withdraws the
        request in the background.

        Args:
            name: The resource's name, 1 to 255 bytes of UTF-8.
            limit: Take one of this many permits, from 1 to 1,000. It implies ``shared``.
            shared: Take one permit. Without any limit, a resource has 1,000 permits.
            api: A description of your operation, as for `begin`.
            labels: Texts that describe the request, as for `begin`.
            wait: The timeout, as for `begin`.
            hold: The time limit of the lease, as for `begin`.
            cancel: An event that cancels the wait, as for `begin`.

        Returns:
            The lease. End it with `Lease.end`, or use it as a context manager.

        Raises:
            JobTimeout: The request was not granted in time. The error names the holders.
            DistjobError: Any other error of `begin`. ``max_queued`` does not apply.

        Example:
            Allow two downloads at a time among all controllers, as docs/howto/limits.md explains::

                with jobs.acquire("image-server", limit=2, api="download"):
                    print("download the image")
        """
        request = resource_args.permit_request(
            name, self._limits, limit=limit, shared=shared, api=api, labels=labels, hold=hold
        )
        connection, wait = self._route_request(name, request, wait, cancel)
        lease = ResourceLease(connection.runner, self)
        request = request.with_on_granted(lease._attach)
        return lease._acquire(
            resource_args.acquire(connection.state, name, request, wait),
            None if cancel is None else Cancellation.for_job(cancel, name, request),
        )

    def resource(self, name: str) -> ResourceStatus:
        """Read the holders and waiters of one resource. This needs no permit.

        Args:
            name: The resource's name.

        Returns:
            A snapshot of the resource. It is idle if the name is not in use.

        Raises:
            DistjobError: Any error of `status`.
        """
        name = resource_args.check_resource(name)
        connection = self._router.route(name)
        return connection.runner.run(resource(connection.state, name))

    def resources(self) -> Sequence[ResourceStatus]:
        """Read the status of every resource that has a holder or a waiter.

        Returns:
            The statuses, sorted by name. A resource whose record cannot be read is included, with
            the reason in `ResourceStatus.unreadable`.

        Raises:
            DistjobError: Any error of `list`.
        """
        return resource_args.merge(
            connection.runner.run(resources(connection.state))
            for connection in self._router.open_all()
        )

    def evict_resource(
        self, name: str, tickets: Iterable[str], *, reason: str = ""
    ) -> Sequence[PermitStatus]:
        """Remove holders or waiters of a resource by force. This is meant for operators.

        Holders lose their leases and are notified immediately, but may still be working. Waiters
        get JobEvicted.

        Args:
            name: The resource's name.
            tickets: The ``ticket`` of each `PermitStatus` to remove.
            reason: An explanation that waiters receive, at most 255 printable characters.

        Returns:
            The status of each holder or waiter that was found and removed.

        Raises:
            DistjobError: Any error of `evict`.
        """
        connection = self._router.route(resource_args.check_resource(name))
        return connection.runner.run(resource_args.evict(connection.state, name, tickets, reason))

    # -- placement ---------------------------------------------------------------------------------

    def placement(self, vm: str) -> Placement:
        """Read on which hosts a VM runs, as libvirt's hook has recorded it. This needs no job.

        Args:
            vm: The VM's name, which is the UUID of its libvirt domain.

        Returns:
            The placement. It has no claims if the VM is stopped, or if its host has no hook.

        Raises:
            BadRequest: The name is invalid.
            BackendUnavailable: The store is unreachable.
            RecordError: The placement cannot be read.
            ClientClosed: The client is closed.
        """
        connection = self._router.route(vm)
        return connection.runner.run(placement_ops.read(connection.state, check_vm(vm)))

    def placements(self, *, host: str | None = None) -> Sequence[Placement]:
        """Read the placement of every VM that a host has claimed.

        Args:
            host: Return only the VMs that this host claims. The cost then follows their number.

        Returns:
            The placements, sorted by VM name. One that cannot be read is included, with the reason
            in `Placement.unreadable`.

        Raises:
            DistjobError: Any error of `list`.
        """
        host = None if host is None else check_host(host)
        return merge_placements(
            connection.runner.run(placement_ops.scan(connection.state, host))
            for connection in self._router.open_all()
        )

    def release_claim(self, vm: str, host: str, *, powered_off: bool) -> bool:
        """Remove the claim of a powered-off host on a VM, so that another host can start it.

        A migration that the workers have given up ends as failed if no host has the guest now, and
        its handler has set no phase. Any other given-up job is logged with the remedy.

        Args:
            vm: The VM's name.
            host: The host's name, as in `Claim.host`.
            powered_off: Must be True. It is your statement that the host has been fenced. A host
                that is only unreachable may still write to the guest's disks.

        Returns:
            Whether the host had a claim on the VM.

        Raises:
            BadRequest: ``powered_off`` is not True, or an argument is invalid.
            BackendUnavailable: The store is unreachable. Nothing has changed.
            OutcomeUnknown: The store did not reply. It is safe to call this again while the host
                stays off.
            RecordError: The placement cannot be read.
        """
        host = check_powered_off(host, powered_off)
        vm = check_vm(vm)
        connection = self._router.route(vm)
        operation = placement_ops.release(connection.state, vm, host)
        released = connection.runner.run(operation)
        connection.runner.run(end_or_report(connection.state, host, [vm] if released else [], vm))
        return released

    def release_claims(self, host: str, *, powered_off: bool) -> Sequence[Placement]:
        """Remove all claims of a powered-off host, so that other hosts can start its guests.

        Placements that cannot be read are left unchanged. For given-up jobs, see `release_claim`.

        Args:
            host: The host's name, as in `Claim.host`.
            powered_off: Must be True, as for `release_claim`.

        Returns:
            The placements from before the removal, sorted by VM name.

        Raises:
            BadRequest: Several machines have claims under this name. Nothing was changed.
            DistjobError: Any error of `release_claim`. Some claims may have been removed.
        """
        host = check_powered_off(host, powered_off)
        shards = self._router.open_all()
        found = [shard.runner.run(placement_ops.scan(shard.state, host)) for shard in shards]
        check_one_machine(merge_placements(found), host)
        results = [
            shard.runner.run(placement_ops.release_all(shard.state, host, placements))
            for shard, placements in zip(shards, found, strict=True)
        ]
        for shard, released in zip(shards, results, strict=True):
            shard.runner.run(end_or_report(shard.state, host, {one.vm for one in released}))
        return merge_placements(results)

    # -- closing -----------------------------------------------------------------------------------

    def close(self) -> None:
        """End the session, and with it all jobs and requests of this client.

        Calls that are waiting in other threads or tasks raise ClientClosed. Closing a client again
        does nothing. A forked child closes only its own session. If a signal handler interrupts a
        call of a blocking client and closes that client, this returns immediately and a thread
        completes the work.

        If a thread or task is still in the ``with`` block of a job, its lease is lost. But
        the VM stays locked until that block is left, or its thread or task has ended. This call
        does not wait for that. An async job then stays without an owner, as after a crash.

        Raises:
            BackendUnavailable: The store is unreachable. The client is closed anyway, and its jobs
                end when the TTL expires.
            OutcomeUnknown: The store did not reply. The effect is the same.
            BadRequest: Called from a callback of this blocking client. The client stays open.
        """
        self._router.close()

    def __enter__(self) -> Self:
        """Return the client. Raise ClientClosed if it is already closed."""
        self._router.check_open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Close the client. An exception from the block is never replaced."""
        try:
            self.close()
        except DistjobError as close_error:
            if error is None:
                raise
            error.add_note(f"closing the client also failed: {close_error}")


def connect(
    source: str | PathLike[str] | Mapping[str, Any] | Settings | None = None,
    *,
    client: object = None,
    hooks: Iterable[Hook] = (),
    **unknown: Never,
) -> Client:
    """Connect to a store and return a client.

    If the store has several shards, this connects to the first reachable one, and the client
    connects to each of the others on first use. While a cluster elects a leader or promotes a
    replica, this waits for one ``session.ttl``, but at least 5 s and at most 20 s. Within that
    time, it also makes a second attempt after a lost reply.

    Args:
        source: The path of a YAML settings file, a dict of the same shape, a store URL such as
            ``redis://localhost``, or loaded settings; see docs/reference/configuration.md. None
            means the file named by the environment variable ``DISTJOB_CONFIG``.
        client: Your redis-py, kazoo or etcd3 client or gRPC channel, or a function without
            arguments that returns one. The settings still choose the store and the namespace, and
            distjob never closes this client. docs/reference/backends.md has the types for each API.
        hooks: Functions that receive the client's events; see `distjob.hooks`.
        **unknown: Rejected with a TypeError that explains how to pass settings.

    Returns:
        An open client. Close it when you are done, or use it as a context manager.

    Raises:
        ConfigError: The settings are invalid or name no store, or ``client`` contradicts them. The
            message names the key or argument.
        BackendUnavailable: The store is unreachable, or the process has reached its limit of
            threads or open files.

    Example:
        Connect once in each process, as docs/howto/quickstart.md explains::

            import distjob

            with distjob.connect("distjob.yaml") as jobs:
                print("idle:", jobs.status("vm-42").idle)
    """
    if unknown:
        refuse_keywords(unknown)
    with naming_limits():
        try:
            loaded = loader()(source)
            settings = settings_to_use(loaded, client, asyncio=False)
        finally:
            del source, client  # error trackers record variables, and these may have a password
        options = client_options(settings, hooks)
        identities = identities_of(settings)
        openers = _openers(settings, identities)
        jobs = _open_client(openers, options)
        if inherited := settings_for_children(settings):
            # With the parent's identities, a child refuses a store that the parent would refuse.
            # But uWSGI's master disconnects, and would never learn of a replaced store.
            if is_uwsgi_master():
                identities = identities_of(settings)
            jobs._routers.allow_forks(_openers(inherited, identities), _connection_options(options))
        jobs._settings = loaded
        _connected.add(jobs)
        return jobs


def _open_client(openers: Sequence[Callable[[], Store]], options: Mapping[str, Any]) -> Client:
    """Open a client, and try again after a lost reply or while the store fails over."""
    retries = failover.Retries(options["ttl"])
    while True:
        try:
            if len(openers) == 1:
                return Client(openers[0](), **options)
            return Client._from_shards(openers, **options)
        except BackendUnavailable as error:
            if (delay := retries.delay_after(error)) is None:
                raise
        time.sleep(delay)


def _openers(settings: Settings, identities: Sequence[Identity]) -> list[Callable[[], Store]]:
    """Return a function for each shard that opens its store."""
    return [
        partial(open_backend, settings, shard, identity)
        for shard, identity in enumerate(identities)
    ]


def _connection_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the keyword arguments of `Client` to those of `Connection`."""
    common = {name: value for name, value in options.items() if name not in ("limits", "history")}
    return common | {"extensions": extensions(options.get("history", False))}


def client_options(settings: Settings, hooks: Iterable[Hook]) -> dict[str, Any]:
    """Convert settings and hooks to the keyword arguments of `Client`."""
    return {
        "controller": settings.controller,
        "ttl": settings.session.ttl,
        "wait": settings.job.wait,
        "max_queued": settings.job.max_queued,
        "limits": settings.limits,
        "hooks": arguments.check_hooks(hooks),
        "history": settings.history,
    }
