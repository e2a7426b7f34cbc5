"""The blocking client: a thin shell that runs the protocol's operations in the caller's thread.

It adds to them the threads in the background, the process check after a fork, and the arguments'
checks. All rules are in rules/, all waiting and retrying in protocol/.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Self, TypeVar

from distjob._base import ClientFacts
from distjob.drivers import arguments
from distjob.drivers.background import Background
from distjob.drivers.blocking import Bell, Runner
from distjob.drivers.cancelling import cancel_of
from distjob.errors import DistjobError
from distjob.hooks import Hook
from distjob.lease import AsyncJobLease, Lease
from distjob.leases import BeginsMany
from distjob.protocol.begin import JobSpec
from distjob.protocol.keepalive import open_first_session
from distjob.protocol.status import JobStatus, VMStatus, orphans, status, statuses
from distjob.protocol.sweep import sweep
from distjob.rules.jobs import AgentJobLike, AsyncJobLike, JobLike, OnOwnerLoss, OnOwnerLossLike
from distjob.store import Guarantees, Store
from distjob.validation import Seconds, check_vm

L = TypeVar("L", bound=Lease)


class Client(ClientFacts, BeginsMany):
    """A controller's access to the jobs on all VMs of a namespace. It has one session in the store.

    `connect` makes one, or you do, for a store that you have. At the end of a ``with`` block it
    closes itself. Thread-safe, but a forked child must connect anew.
    """

    def __init__(
        self,
        store: Store,
        *,
        controller: str = "",
        ttl: float = 10.0,
        wait: float = 30.0,
        max_queued: int = 0,
        hooks: Iterable[Hook] = (),
    ) -> None:
        """Open a session on ``store``. Closing the client closes the store, too.

        ``controller``: the name that people see for this process; the host's name by default.
        ``ttl``: if this process dies or is cut off, its jobs end after so many seconds. ``wait``: a
        begin waits for so many seconds by default. ``max_queued``: a begin is refused if so many
        jobs of the VM are held or waited for; 0: no limit. ``hooks``: see `distjob.hooks`.

        Raises BackendUnavailable, BadRequest. The store is closed then.
        """
        if hasattr(store, "commit") and not hasattr(store, "settle"):
            from distjob._compat.store import adapt

            store = adapt(store)
        self._store = store
        self._closed = False
        try:
            self._state = arguments.controller(
                store.guarantees,
                threading.Event,
                Bell,
                name=controller,
                ttl=ttl,
                wait=wait,
                max_queued=max_queued,
                hooked=bool(hooks := arguments.hooks_of(hooks)),
            )
            self._runner = Runner(self._state, store, hooks)
            self._runner.run(open_first_session(self._state))
        except BaseException:
            store.close()
            raise
        self._background = Background(self._runner, store)

    @property
    def guarantees(self) -> Guarantees:
        """What the store promises, and what not, as it was found at connect."""
        return self._store.guarantees

    # -- jobs ----------------------------------------------------------------------------------

    def begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        """Begin a sync job. This waits until the job may start, and returns its lease.

        ``vm``: 1 to 255 bytes of UTF-8. ``job``: a `Job` or its text, but for the two request-only
        types. ``agent``: an agent job to hold together with it. ``api``: what you are doing, for
        those who wait for you; the job's name by default. ``wait``: seconds or a timedelta, for all
        waiting together; None: the client's default (30). ``hold``: the lease is lost after so many
        seconds, though its session lives; for code that may hang. ``cancel``: set this event to end
        the wait (on asyncio, cancel the task).

        If this raises, you do not hold the job: JobTimeout (it says who is in the way), QueueFull,
        JobEvicted (an operator removed the request), JobCancelled, BadRequest, BackendUnavailable,
        RecordError, ClientClosed. After OutcomeUnknown, or Ctrl-C, the client withdraws the request
        in the background. Source: ``virDomainObjBeginJob``.
        """
        wish = arguments.sync(vm, job, agent, api)
        return self._begin(Lease(self._runner, self), vm, wish, cancel, wait, hold)

    def try_begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        hold: Seconds | None = None,
    ) -> Lease | None:
        """Begin a sync job if it may start now. Otherwise return None, without waiting.

        Arguments and errors are those of `begin`, but it never raises JobTimeout. ``max_queued``
        counts here, too. While Redis pauses grants after a fail-over, the result is None. Source:
        ``virDomainObjBeginJobNowait``.
        """
        lease = Lease(self._runner, self)
        wish = arguments.sync(vm, job, agent, api).with_on_granted(lease._take)
        lease._begun(arguments.begin_now(self._state, vm, wish, hold))
        return lease if lease._is_held else None

    def begin_agent(
        self,
        vm: str,
        job: AgentJobLike,
        *,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        """Begin a job of the guest agent. No async job keeps it waiting.

        Arguments and errors are those of `begin`. Source: ``virDomainObjBeginAgentJob``.
        """
        wish = arguments.agent(vm, job, api)
        return self._begin(Lease(self._runner, self), vm, wish, cancel, wait, hold)

    def begin_async(
        self,
        vm: str,
        kind: AsyncJobLike,
        *,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.RELEASE,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> AsyncJobLease:
        """Begin a long job. Others may only do what its mask allows, until it ends.

        Its own work is done in nested steps: see `AsyncJobLease.nested`. It starts when the sync
        slot is free, and does not take that slot. ``mask``: the sync jobs that may start while it
        runs; ``query, destroy, abort`` by default. `Job.DESTROY` is always among them.
        `AsyncJobLease.allow` replaces the mask. ``on_owner_loss``: what happens when this
        controller dies or closes, or ``hold`` is over: "release" frees the VM; "orphan" keeps the
        job, with its mask, until somebody adopts or discards it. The rest is as for `begin`, but
        ``max_queued`` never refuses it. Source: ``virDomainObjBeginAsyncJob``.
        """
        wish = arguments.long(vm, kind, mask, on_owner_loss, api)
        return self._begin(AsyncJobLease(self._runner, self), vm, wish, cancel, wait, hold)

    def _begin(
        self,
        lease: L,
        vm: str,
        wish: JobSpec,
        cancel: threading.Event | None,
        *limits: Seconds | None,
    ) -> L:
        op = arguments.begin(self._state, vm, wish.with_on_granted(lease._take), *limits)
        return lease._begun(op, cancel_of(cancel, vm, wish))

    # -- async jobs of others ------------------------------------------------------------------

    def adopt(
        self, vm: str, kind: AsyncJobLike, *, ticket: str | None = None, api: str = ""
    ) -> AsyncJobLease:
        """Take over an async job of type ``kind`` that was detached, or whose owner is dead.

        ``ticket``: the job that you mean (`JobStatus.ticket`); None: whichever runs. Phase,
        progress, mask and ``on_owner_loss`` stay as they were; the token is new, and larger. This
        does not wait.

        If this raises, you do not hold the job: NotOwner (its owner lives, or somebody was faster),
        WrongJob (there is none, or another one), or what `begin` raises. If it is cancelled, the
        job is left as it was, but perhaps with a new ticket. Source:
        ``qemuDomainObjStartJobPhase``.
        """
        lease = AsyncJobLease(self._runner, self)
        wish = arguments.heir(vm, kind, ticket, api).with_on_granted(lease._take)
        return lease._begun(arguments.adopt(self._state, vm, wish))

    def abort(
        self,
        vm: str,
        *,
        ticket: str | None = None,
        reason: str = "",
        api: str = "",
        wait: Seconds | None = None,
    ) -> JobStatus:
        """Ask the VM's async job to stop. Its owner is told at once, and decides.

        This needs no slot and does not wait, even if a step is under way. ``ticket``: as for
        `adopt`. ``reason``: for people, at most 255 printable characters. A job without an owner
        keeps the request for whoever adopts it. ``api`` and ``wait`` are deprecated: with either,
        the call waits like ``begin(vm, "abort")`` if the mask does not allow an abort.

        Returns the job as it was before: its ``abort`` is None, or the request of somebody who has
        asked earlier. Then that one stands, and not yours.

        Raises WrongJob (no async job runs, or another one), JobTimeout (its mask does not allow an
        abort now; ``begin(vm, "abort")`` waits until it does), BackendUnavailable (it was not
        asked), OutcomeUnknown (call it again). Source: ``virDomainAbortJob``.
        """
        if api or wait is not None:
            from distjob._compat.abort import abort_waiting, warn_abort_arguments

            warn_abort_arguments()
            return abort_waiting(self, vm, ticket=ticket, reason=reason, api=api, wait=wait)
        return self._runner.run(arguments.abort(self._state, vm, reason, ticket))

    def discard(self, vm: str, *, ticket: str | None = None) -> JobStatus:
        """End the VM's async job if it has no owner: it was detached, or its owner is dead.

        ``ticket``: as for `adopt`. Its steps end with it, by force. Returns what was discarded.
        Raises WrongJob (no async job runs, or another one), NotOwner (its owner lives),
        BackendUnavailable, OutcomeUnknown (call it again).
        """
        return self._runner.run(arguments.discard(self._state, vm, ticket))

    def evict(self, vm: str, tickets: Iterable[str], *, reason: str = "") -> Sequence[JobStatus]:
        """Take jobs away by force, from those who hold them or wait for them.

        ``tickets``: of the jobs that you mean (`JobStatus.ticket`). This is for operators. The
        holders lose their leases, and are told at once. But they may be at work, and only a guard
        can keep them off the VM. An async job takes its steps with it. Those who wait get
        JobEvicted, with the ``reason``. Returns the jobs that were there. Raises BadRequest,
        BackendUnavailable, OutcomeUnknown.
        """
        return self._runner.run(arguments.evict(self._state, vm, tickets, reason))

    # -- looking -------------------------------------------------------------------------------

    def status(self, vm: str) -> VMStatus:
        """Who holds jobs on this VM, and who waits. This takes no job, and two round trips.

        Raises BackendUnavailable, RecordError, BadRequest, ClientClosed.
        """
        return self._runner.run(status(self._state, check_vm(vm)))

    def list(self) -> Sequence[VMStatus]:
        """The status of every VM that is not idle, by name. They are not all read at one moment.

        One whose record can't be read is among them, and says why: `VMStatus.unreadable`. Raises
        BackendUnavailable, ClientClosed; RecordError if all of the store is damaged.
        """
        return self._runner.run(statuses(self._state))

    def orphans(self) -> Sequence[VMStatus]:
        """The status of every VM whose async job has no owner: somebody can adopt or discard it.

        Those whose record can't be read are left out. Raises as `list`.
        """
        return self._runner.run(orphans(self._state))

    def sweep(self) -> Sequence[VMStatus]:
        """Remove what dead controllers have left behind, on all VMs.

        Each request does this for its own VM. One client of each namespace does it for all, every
        minute or so. An async job that outlives its owner stays, as an orphan; so does a record
        that can't be read. Returns, for each VM, what was removed. Raises BackendUnavailable,
        OutcomeUnknown, ClientClosed.
        """
        return self._runner.run(sweep(self._state))

    # -- end -----------------------------------------------------------------------------------

    def close(self) -> None:
        """End the session, and with it, at once, all jobs and requests of this client.

        Calls that wait in other threads raise ClientClosed. You can close it twice. In a forked
        child this does nothing. If the store does not answer, this raises BackendUnavailable or
        OutcomeUnknown: the client is closed all the same, and its jobs end with the TTL. In a
        callback of this client it raises BadRequest, and the client stays open. In a signal's
        handler that has interrupted a call of this client it returns at once, and a thread closes
        the client.
        """
        if self._runner.forked:
            return
        self._background.refuse_callback()
        if self._runner.at_work_here():  # all that the threads wait for may be this one's
            self._background.aside(self.close)
            return
        with self._runner.lock:
            if self._closed:
                return
            self._closed = True
            self._state.close()
        self._background.close()

    def __enter__(self) -> Self:
        """Raises ClientClosed if it is closed already."""
        self._runner.check_process()
        self._state.check_open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self.close()
        except DistjobError as also:
            if error is None:
                raise
            error.add_note(f"and then closing the client failed: {also}")

    def _of(self, vm: str) -> Client:  # noqa: ARG002  there is but this one
        return self
