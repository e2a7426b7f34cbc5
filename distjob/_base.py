"""What a job that is held, and a client, know without asking anybody: blocking and on asyncio.

A lease knows when it is lost by itself: its deadline is on the local clock. It holds nothing but
its facts and its client; renewal is the session's, whatever the number of leases.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable
from typing import NoReturn, Protocol, TypeVar

from distjob.drivers.arguments import check_callback
from distjob.protocol import async_job as owning
from distjob.protocol import lease as holding
from distjob.protocol.effects import Op
from distjob.protocol.state import ClientState, HeldJob
from distjob.rules.fence import Fence
from distjob.rules.jobs import AsyncJob, Job, Slot
from distjob.rules.messages import job_name
from distjob.rules.ticket import AbortRequest, Progress

T = TypeVar("T")
log = logging.getLogger("distjob")


class Steps(Protocol):
    """What a driver offers to its leases: operations that wait for nothing."""

    state: ClientState

    @property
    def forked(self) -> bool: ...

    def check_process(self) -> None: ...

    def drop(self, held: HeldJob) -> bool: ...

    def step(self, op: Op[T]) -> T: ...


class LeaseFacts:
    """What is known of a job that is held, without asking anybody."""

    __slots__ = ("_held", "_keeps", "_runner")

    _held: HeldJob
    """Not there before the job is held."""
    _keeps: object
    """What must not be garbage before it: its client, or the lease that it is a step of."""
    _runner: Steps

    def _take(self, held: HeldJob) -> None:
        self._held = held

    @property
    def _is_held(self) -> bool:
        """Whether the job was granted."""
        return hasattr(self, "_held")

    def _drop(self) -> bool:
        """Have the job ended in the background if it is held; whether it was."""
        held = getattr(self, "_held", None)
        return held is not None and not held.ended and self._runner.drop(held)

    def _broken_off(self, *, detaches: bool) -> None:
        """Have the background end the job, or detach it: the call that should was broken off."""
        if not self._held.ended:
            self._held.detaches = detaches
            self._drop()

    def _renew_every(self, seconds: float) -> None:
        """Renew the session more often, for a holder that must stop well before its deadline."""
        self._runner.step(holding.renew_every(self._runner.state, self._held, seconds))

    def __del__(self) -> None:
        """End the job of a garbage-collected lease in the background, and warn.

        A job that outlives its owner is detached instead, unless `end` was already called.
        """
        held = getattr(self, "_held", None)
        if held is None or held.ended:
            return
        if held.may_orphan and held not in self._runner.state.holdings.dropped:
            held.detaches = True
        if self._drop():
            lease = f"{type(self).__name__} {self.job} of VM {self.vm!r}, token {self.token},"
            outcome = "detached" if held.detaches else "ended"
            message = (
                f"{lease} was garbage-collected and was never ended: its job is {outcome} in the"
                " background. Keep the lease for as long as you need the job"
            )
            # Python hides ResourceWarning by default, and the program has lost its protection.
            log.warning("%s", message)
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)

    @property
    def vm(self) -> str:
        return self._held.vm

    @property
    def job(self) -> str:
        """The job's name: ``modify``, ``agent query``, ``async migration out``, ..."""
        return job_name(self._held.ticket)

    @property
    def token(self) -> int:
        """The number of this grant. It is larger than that of every earlier grant of this slot.

        It identifies the grant in `Client.status` and in logs. A guard needs `fence` instead.
        """
        return self._held.token

    @property
    def fence(self) -> Fence:
        """Pass it to a guard with each change: the guard refuses earlier holders
        (`distjob.fencing`).
        """
        return self._held.fence

    @property
    def ended(self) -> bool:
        """Whether `end` was called while the job was held."""
        return self._held.ended

    @property
    def remaining(self) -> float:
        """For so many seconds you surely hold the job, even if it can't be renewed; 0.0 if you do
        not.
        """
        if self.ended or self._held.evicted or not self._held.session.alive or self._runner.forked:
            return 0.0
        return max(0.0, self._held.deadline - self._runner.state.clock.monotonic())

    @property
    def lost(self) -> bool:
        """Whether the job was lost before it was ended.

        Its session has ended, or could not be renewed in time; somebody took it away by force; or
        it was held for as long as ``hold`` allows. A forked child never holds its parent's job.
        """
        return not self.ended and self.remaining <= 0

    @property
    def slot(self) -> Slot:
        """The slot of the job; the sync slot if it has the agent's, too."""
        job = self._held.ticket.job
        if job is Job.ASYNC:
            return Slot.ASYNC
        return Slot.AGENT if job is None else Slot.SYNC

    def check(self) -> None:
        """Return if the job is held at this moment, without a round trip.

        Raises LeaseLost (the job may be another's by now), NotOwner (it was ended), ClientClosed
        (in a forked child, or another event loop, where nobody renews it).
        """
        self._runner.check_process()
        holding.check(self._runner.state, self._held)

    def _check_in_any_thread(self) -> None:
        """Raise as `check` does, also in a worker thread of an asyncio client."""
        if self._runner.forked:
            self._runner.check_process()
        holding.check(self._runner.state, self._held)

    def on_lost(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, in the background, if the job is lost.

        If it is lost already, this calls it at once. It may take its time, but then other callbacks
        and the closing of this client wait for it. On asyncio it runs in the event loop, and must
        not block. It is not called if you end the job. Raises NotOwner (it was ended),
        ClientClosed, BadRequest (it is no plain function).
        """
        check_callback("a callback of on_lost", callback)
        if not self._runner.step(holding.on_lost(self._runner.state, self._held, callback)):
            callback()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a lease can't be copied or pickled: it belongs to its client, which renews it; pass on"
            " lease.vm and str(lease.fence)"
        )

    def __repr__(self) -> str:
        state = "ended" if self.ended else "lost" if self.lost else f"{self.remaining:.1f} s left"
        return f"<{type(self).__name__} {self.job} of VM {self.vm!r}, token {self.token}, {state}>"


class LongFacts(LeaseFacts):
    """The same of an async job."""

    __slots__ = ()

    @property
    def kind(self) -> AsyncJob:
        """The type of the job."""
        kind = self._held.ticket.kind
        if kind is None:
            raise AssertionError("an async job has a type")
        return kind

    @property
    def phase(self) -> str:
        """The phase that was set last, by you or by an earlier owner."""
        return self._held.phase

    @property
    def progress(self) -> Progress | None:
        """How far the job has come, as its owner said last; None if nobody has."""
        return self._held.progress

    @property
    def abort_requested(self) -> AbortRequest | None:
        """Who has asked the job to stop, and why; None if nobody has."""
        return self._held.abort

    def _claim(self) -> None:
        """As `check`, for what needs the store."""
        self._runner.check_process()
        holding.require_held(self._runner.state, self._held)

    def on_abort(self, callback: Callable[[AbortRequest], None]) -> None:
        """Call ``callback`` once, in the background, when somebody asks the job to stop.

        If somebody has already, this calls it at once. The rest is as for `on_lost`. Raises
        NotOwner, LeaseLost, ClientClosed, BadRequest.
        """
        check_callback("a callback of on_abort", callback)
        if not self._runner.step(owning.on_abort(self._runner.state, self._held, callback)):
            request = self._held.abort
            if request is not None:
                callback(request)


class ClientFacts:
    """What a client says of itself; and that it closes itself once nobody has it."""

    _state: ClientState

    def __repr__(self) -> str:
        owner, background = self._state.owner, getattr(self, "_background", None)
        state = "closed" if self._state.closing else "open" if background else "not open yet"
        who = f"{owner.controller} ({owner.host}, pid {owner.pid})"
        return f"<{type(self).__name__} {who}, {state}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client can't be copied or pickled: connect anew, in each process")

    def __del__(self) -> None:
        """A client that is garbage, with all its leases, closes itself in the background."""
        background = getattr(self, "_background", None)
        if background is not None and background.drop():
            text = f"{self!r} is garbage, and was never closed: it is closed in the background"
            warnings.warn(text, ResourceWarning, stacklevel=2, source=self)
