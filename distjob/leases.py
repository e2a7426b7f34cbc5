"""What begin_many returns, several jobs that are held; and begin_many itself, for `Client`.

`LeasesFacts` is what blocking and asyncio have in common. In which order the jobs are begun and
ended, and what is given back, is protocol/begin_many.py's.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, NoReturn, Protocol, Self, TypeVar

from distjob import clock
from distjob._base import LeaseFacts
from distjob.drivers import arguments
from distjob.drivers.blocking import Runner
from distjob.drivers.cancelling import Cancel, cancel_all
from distjob.errors import DistjobError
from distjob.lease import AsyncJobLease, Lease
from distjob.protocol.begin_many import Plan, begin_many, end_many
from distjob.rules.jobs import AnyJobLike
from distjob.validation import Seconds, check_hold, check_wait

if TYPE_CHECKING:
    from distjob.client import Client

T = TypeVar("T")
L = TypeVar("L", bound=LeaseFacts)


class LeasesFacts(Mapping[str, L], Generic[L]):
    """The leases by their VMs, and what is known of them all without asking anybody.

    A lease that was ended by itself does not count any more.
    """

    __slots__ = ("_leases",)

    def __init__(self, leases: Mapping[str, L]) -> None:
        self._leases = leases

    def __getitem__(self, vm: str) -> L:
        """The lease of ``vm``'s job: an `AsyncJobLease` if it is an async job."""
        return self._leases[vm]

    def __iter__(self) -> Iterator[str]:
        """The VMs, in the order in which they were given to begin_many."""
        return iter(self._leases)

    def __len__(self) -> int:
        return len(self._leases)

    @property
    def ended(self) -> bool:
        """Whether all were ended."""
        return not self._counting()

    @property
    def remaining(self) -> float:
        """For so many seconds you surely hold all jobs, even if they can't be renewed.

        0.0 if one of them is lost, or all were ended.
        """
        return min((lease.remaining for lease in self._counting()), default=0.0)

    @property
    def lost(self) -> bool:
        """Whether one of them was lost before it was ended."""
        return any(lease.lost for lease in self._counting())

    def check(self) -> None:
        """Return if you hold all jobs at this moment, else raise. This takes no round trip.

        Raises LeaseLost (somebody else may hold one of them by now), NotOwner (all were ended),
        ClientClosed (in a forked child or another event loop, where nobody renews them).
        """
        for lease in self._counting() or self._leases.values():
            lease.check()

    def on_lost(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, in the background, if one of the jobs is lost.

        The rest is as for `Lease.on_lost`. Raises NotOwner (all were ended), ClientClosed,
        BadRequest.
        """
        arguments.check_callback("a callback of on_lost", callback)
        first = threading.Lock()

        def once() -> None:  # VMs of two stores may be lost at the same time
            if first.acquire(blocking=False):
                callback()

        for lease in self._counting() or self._leases.values():
            lease.on_lost(once)

    def _drop(self) -> None:
        """Have those ended in the background that are held, though their end has begun."""
        for lease in self._leases.values():
            lease._drop()  # noqa: SLF001

    def _counting(self) -> list[L]:
        return [lease for lease in self._leases.values() if not lease.ended]

    def __reduce__(self) -> NoReturn:
        raise TypeError("leases can't be copied or pickled: they belong to their client")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {list(self._leases.values())!r}>"


class Leases(LeasesFacts[Lease]):
    """Jobs of several VMs, begun together: ``leases["vm-1"]`` is the `Lease` of the job there.

    At the end of a ``with`` block all are ended. Thread-safe.
    """

    __slots__ = ()

    def end(self) -> None:
        """End all jobs that were not ended yet. Those who wait get their VMs.

        Each is tried, whatever happens to the others. Raises NotOwner (all were ended before), and
        what `Lease.end` raises: of several errors LeaseLost first, with the others as its notes.
        """
        in_order = [self._leases[vm] for vm in sorted(self._leases)]
        try:
            carry_out(end_many([(lease._runner, lease._held) for lease in in_order]))  # noqa: SLF001
        except BaseException:
            self._drop()
            raise

    def __enter__(self) -> Self:
        """Raises as `check`."""
        self.check()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """End the jobs that the block did not end. What the block raised is never replaced."""
        if self.ended:
            return
        try:
            self.end()
        except DistjobError as also:
            if error is None:
                raise
            error.add_note(f"and then ending the jobs failed: {also}")


class _Router(Protocol):
    """The client that is asked, which knows whose each VM is."""

    def _of(self, vm: str) -> Client: ...


class BeginsMany:
    """`Client.begin_many`."""

    def begin_many(
        self: _Router,
        jobs: Mapping[str, AnyJobLike],
        *,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Leases:
        """Begin a job on each of several VMs. You hold all of them when this returns, or none.

        ``jobs``: for each VM a `Job` or its text; an `AgentJob`; a pair of both, to hold together;
        or an `AsyncJob` or its text, which is released if its owner dies. ``api``: as for `begin`,
        the same for all. ``wait``: seconds or a timedelta, for all of them together; None: the
        client's default (30). ``hold``: as for `begin`, from the moment when all are held.
        ``cancel``: as for `begin`.

        They are begun one after the other, in the order of the VMs' names. Everybody keeps to that
        order, so such calls never wait for each other in a circle. But hold nothing else that they
        may wait for. If a job is lost while the next ones are waited for, it is asked for again. So
        is a sync job that would block the steps of an async job for more than 0.5 s of the wait.

        If this raises, you hold nothing: it is the error of the VM that failed, as for `begin`, and
        all others are given back. JobTimeout and QueueFull say in ``vm`` and ``blockers`` which VM
        that is, and who is in the way. LeaseLost: one job was lost, and no time was left to ask
        again. After OutcomeUnknown, or Ctrl-C, the client withdraws the requests in the background.
        """
        started = clock.monotonic()
        wishes = arguments.many(jobs, api)
        seconds = None if wait is None else check_wait(wait)
        most = math.inf if hold is None else check_hold(hold)
        leases: dict[str, Lease] = {}
        for part in wishes:
            client = self._of(part.vm)
            kind = AsyncJobLease if part.spec.kind else Lease
            leases[part.vm] = kind(client._runner, client)  # noqa: SLF001
        parts = [
            (leases[one.vm]._runner, one.with_on_granted(leases[one.vm]._take)) for one in wishes
        ]  # noqa: SLF001
        patience = parts[0][0].state.wait if seconds is None else seconds
        try:
            carry_out(begin_many(parts, started, patience, most), cancel_all(cancel, wishes))
        except BaseException:
            forget(leases.values())
            raise
        return Leases({vm: leases[vm] for vm in jobs})


def forget(leases: Iterable[LeaseFacts]) -> None:
    """Of those that nobody is given: what one holds all the same is ended in the background."""
    for lease in leases:
        if lease._drop():  # noqa: SLF001
            del lease._held  # noqa: SLF001


def carry_out(plan: Plan[Runner, T], cancel: Cancel | None = None) -> T:
    """Run what the plan asks for in this thread, each by the client that it names.

    ``cancel`` ends what waits, but not the tidying up that follows an error.
    """
    reply: Any = None
    error: BaseException | None = None
    try:
        while True:
            try:
                runner, op = plan.send(reply) if error is None else plan.throw(error)
            except StopIteration as stop:
                result: T = stop.value
                return result
            reply = error = None
            try:
                reply = runner.run(op, cancel)
            except BaseException as raised:  # noqa: BLE001  the plan decides what follows
                error, cancel = raised, None
    finally:
        error = None  # it would keep this frame, and those it came through, in a circle
