"""Decide which jobs to request for a libvirt call, given the jobs that are already held. No I/O.

A call normally begins its own job. Inside a ``with dom.job(...)`` block, it runs under the block's
job if that job covers it. Slots are always acquired in the order async, sync, agent, so two blocks
cannot deadlock.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeAlias, TypeVar, cast

from distjob._util.text import suggestion
from distjob.drivers.arguments import parse_mask
from distjob.errors import BadRequest
from distjob.libvirt._calls.calls import MASK_BY_KIND, RequiredJobs
from distjob.libvirt._calls.outer import OuterJobs
from distjob.rules.fence import Fence
from distjob.rules.job_names import explain_deletion, parse_enum, stored_spelling
from distjob.rules.jobs import PLAIN_JOBS, AgentJob, AsyncJob, Job, Mask, Slot
from distjob.rules.ticket import AbortRequest

if TYPE_CHECKING:
    import typing_extensions

    from distjob import AsyncJobLease, Client, Lease, aio
    from distjob.libvirt._long.job_monitor import JobMonitor

    # The defaults keep a program's plain ``Held`` annotation valid for both APIs.
    L_co = typing_extensions.TypeVar("L_co", covariant=True, default=Any)
    A_co = typing_extensions.TypeVar("A_co", covariant=True, default=Any)
else:
    L_co = TypeVar("L_co", covariant=True)
    A_co = TypeVar("A_co", covariant=True)

AnyClient: TypeAlias = "Client | aio.AsyncClient"
AnyLease: TypeAlias = "Lease | aio.Lease"
LongLease: TypeAlias = "AsyncJobLease | aio.AsyncJobLease"
LongHeld: TypeAlias = "Held[AnyLease, LongLease]"
"""Held jobs that include an async job."""

COVERS: Mapping[Job, frozenset[Job]] = MappingProxyType(
    {
        Job.QUERY: frozenset({Job.QUERY}),
        Job.SUSPEND: frozenset({Job.QUERY, Job.SUSPEND}),
        Job.MIGRATION_OP: frozenset({Job.QUERY, Job.MIGRATION_OP}),
        Job.MODIFY_MIGRATION_SAFE: frozenset({Job.QUERY, Job.MODIFY_MIGRATION_SAFE}),
        Job.ABORT: frozenset({Job.QUERY, Job.ABORT}),
        Job.MODIFY: frozenset(PLAIN_JOBS) - {Job.ABORT},
        Job.DESTROY: frozenset(PLAIN_JOBS),
        Job.ASYNC_NESTED: frozenset(PLAIN_JOBS),
    }
)
"""For each held sync job, the job types of the calls that may run under it.

All sync jobs share one slot, but they are not interchangeable: an async job's mask may allow a
query while it forbids a modification.
"""


class JobRequest(NamedTuple):
    """One job to request from a blocking or an asyncio client."""

    slot: Slot
    job: Job | None = None
    agent: AgentJob | None = None
    kind: AsyncJob | None = None
    mask: Mask = ()

    def open(self, jobs: AnyClient, vm: str, held: Held, options: Mapping[str, Any]) -> Any:
        """Request the job, and return a context manager for its lease (an async one on asyncio).

        ``options`` has the keyword arguments of `Client.begin_async`, except for the mask.
        """

        def only(*names: str) -> dict[str, Any]:
            wanted = ("api", "wait", "hold", "cancel", *names)
            return {name: value for name, value in options.items() if name in wanted}

        if self.kind is not None:
            return jobs.begin_async(vm, self.kind, mask=self.mask, **options)
        if self.job is Job.ASYNC_NESTED:
            return held.long.nested(**only())
        if self.job is None:
            return jobs.begin_agent(vm, cast("AgentJob", self.agent), **only("labels"))
        return jobs.begin(vm, self.job, agent=self.agent, **only("labels", "limits"))


class Held(NamedTuple, Generic[L_co, A_co]):
    """The jobs that a block holds on one VM: the value of ``with dom.job(...) as held``.

    The type parameters are the types of ``lease`` and ``long``.
    """

    lease: L_co = cast("Any", None)
    """The block's lease: an `AsyncJobLease` for an async job, otherwise a `Lease`."""
    state: Sequence[int] = ()
    """The domain's state and reason (``virDomainState``), read after the job was granted."""
    long: A_co = cast("Any", None)
    """The lease of the async job that this block or an enclosing block holds, if any."""
    newest: AnyLease | OuterJobs | None = None
    """The most recently granted lease."""
    job: Job | None = None
    """The type of the held sync job, if any."""
    agent: AgentJob | None = None
    """The type of the held guest agent job, if any."""
    watch: JobMonitor | None = None
    """Internal: the monitor of the libvirt job that runs under the async job."""
    moved: bool = False
    """Internal: whether the guest migrated to another host during the wait for these jobs."""
    outer: OuterJobs | None = None
    """Internal: the jobs that are held for the caller, such as that of ``distjob run``."""

    @property
    def fence(self) -> Fence:
        """The fence to pass to a guard: that of the newest grant, which covers all held jobs."""
        return cast("AnyLease | OuterJobs", self.newest).fence

    def inside(self: Held, outer: OuterJobs) -> Held:
        """Return a copy that also has the jobs ``outer``."""
        return self._replace(
            lease=None if outer.is_agent_only else outer, newest=outer, outer=outer
        )

    def plus(self: Held, begun: JobRequest, lease: AnyLease) -> Held:
        """Return a copy that also holds ``lease``, which was granted for the request ``begun``."""
        if begun.kind is not None:
            return self._replace(lease=lease, long=lease, newest=lease)
        # An agent job that is added to a held job does not replace the block's lease.
        agent_only = begun.job is None and self.lease is not None
        return self._replace(
            lease=self.lease if agent_only else lease,
            newest=lease,
            job=begun.job or self.job,
            agent=begun.agent or self.agent,
        )

    def check(self: Held, *, ended_ok: bool = False) -> None:
        """Check locally that all of these jobs are still held. Can be called from any thread.

        Args:
            ended_ok: Skip the jobs that their owner has ended or detached.

        Raises:
            DistjobError: A job is no longer held. The errors are those of `Lease.check`.
        """
        for lease in (self.outer, self.long, self.lease, self.newest):
            if lease is not None and not (ended_ok and lease.ended):
                lease._check_in_any_thread()  # noqa: SLF001


def jobs_for_block(
    vm: str, job: object, agent: object, mask: Iterable[object] | None
) -> RequiredJobs:
    """Validate the arguments of ``dom.job(...)`` and return the jobs that the block needs.

    Raises BadRequest for an unknown job type or an invalid combination.
    """
    agent_job = None if agent is None else parse_enum(AgentJob, agent, vm)
    if job is None:
        if agent_job is None:
            raise BadRequest(
                f"VM {vm!r}: dom.job() needs a job type, such as 'modify', or agent=..."
            )
        return RequiredJobs(agent=agent_job)
    job = stored_spelling(job)
    if job in list(AsyncJob):
        kind = parse_enum(AsyncJob, job, vm)
        return RequiredJobs(
            kind=kind,
            agent=agent_job,
            mask=MASK_BY_KIND[kind] if mask is None else parse_mask(vm, mask),
        )
    if mask is not None:
        raise BadRequest(f"VM {vm!r}: only an async job has a mask; remove mask= for {job!r}")
    if isinstance(job, str) and job not in PLAIN_JOBS:
        known = [str(item) for item in (*PLAIN_JOBS, *AsyncJob)]
        if explanation := explain_deletion(job, known):
            raise BadRequest(f"VM {vm!r}: {explanation}")
        hint = suggestion(job, known)
        raise BadRequest(f"VM {vm!r}: unknown job {job!r}{hint} (known: {', '.join(known)})")
    return RequiredJobs(job=parse_enum(Job, job, vm), agent=agent_job)


def plan_requests(vm: str, label: str, needs: RequiredJobs, held: Held) -> list[JobRequest]:
    """Return the jobs to request, in order, so that ``needs`` is held in addition to ``held``.

    ``label`` names the call in error messages. Raises BadRequest if a held job is too weak for the
    call, or if a request could deadlock.
    """
    if held.outer is not None:
        needs = held.outer.remaining(label, needs, lambda own, job: job in COVERS[own])
        if held.job is not None and not held.outer.is_agent_only:  # the block has the sync slot
            needs = needs._replace(job=None)
    requests: list[JobRequest] = []
    if needs.kind is not None:
        requests += _plan_async(vm, label, needs, held)
    elif needs.job is not None:
        requests += _plan_sync(vm, label, needs.job, needs.agent, held)
    if needs.agent is not None and not any(item.agent for item in requests):
        requests += _plan_agent(vm, label, needs.agent, held)
    return requests


def check_limits(vm: str, label: str, requests: Sequence[JobRequest]) -> None:
    """Raise BadRequest unless ``requests`` begin with a job that can take permits in resources."""
    if not requests or requests[0].slot is Slot.AGENT or requests[0].job is Job.ASYNC_NESTED:
        raise BadRequest(
            f"VM {vm!r}: {label} cannot take limits=, because it does not wait for a sync or async"
            " job of its own. Pass them to an enclosing dom.job(...), or use jobs.acquire()"
        )


def _plan_async(vm: str, label: str, needs: RequiredJobs, held: Held) -> list[JobRequest]:
    kind = needs.kind
    if held.long is not None and (
        held.long.kind is AsyncJob.MAINTENANCE or (held.long.kind is kind and held.job is None)
    ):
        return []
    if held.long is not None or held.lease is not None:
        raise BadRequest(
            f"VM {vm!r}: {label} needs an async {kind} job, but the block holds {held.lease.job}."
            f" Make the call outside the block, or use dom.job({str(kind)!r})"
            " or dom.job('maintenance')"
        )
    return [JobRequest(Slot.ASYNC, kind=kind, mask=needs.mask)]


def _plan_sync(
    vm: str, label: str, job: Job, agent: AgentJob | None, held: Held
) -> list[JobRequest]:
    if held.job is not None:
        if job in COVERS[held.job]:
            return []
        raise BadRequest(
            f"VM {vm!r}: {label} needs a job of type {job}, but the block holds {held.job}."
            f" Make the call outside the block, or use dom.job({job.value!r})"
        )
    if held.agent is not None:
        raise BadRequest(
            f"VM {vm!r}: {label} needs a job of type {job}, which cannot begin after the block's"
            f" agent job. Begin both with dom.job({job.value!r}, agent={held.agent.value!r})"
        )
    # Under an async job, the call runs as a nested job.
    if held.long is not None:
        return [JobRequest(Slot.SYNC, job=Job.ASYNC_NESTED, agent=None)]
    return [JobRequest(Slot.SYNC, job=job, agent=agent)]


def _plan_agent(vm: str, label: str, agent: AgentJob, held: Held) -> list[JobRequest]:
    if held.agent is None:
        return [JobRequest(Slot.AGENT, agent=agent)]
    if held.agent is AgentJob.MODIFY or held.agent is agent:
        return []
    raise BadRequest(
        f"VM {vm!r}: {label} needs an agent {agent} job, but the block holds agent {held.agent}."
        f" Pass agent={agent.value!r} to dom.job()"
    )


def abort_of(lease: LongLease) -> AbortRequest | None:
    """Return the job's abort request. A worker replays the answers of ``abort_requested``."""
    return lease._held.abort  # noqa: SLF001
