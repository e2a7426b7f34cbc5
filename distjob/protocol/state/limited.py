"""The places in resources that the jobs of one begin call hold; see protocol/limits.py."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from distjob.protocol.state.client import ClientState
    from distjob.protocol.state.holdings import HeldJob


class Limited:
    """Links the jobs of one call with ``limits=`` to their places.

    The jobs and the places may belong to different shards, whose operations run concurrently. So
    each change here is a single operation on an attribute or a set.
    """

    __slots__ = (
        "_lost",
        "_watches",
        "beginning",
        "bound",
        "interrupted",
        "places",
        "resources",
        "running",
        "states",
        "unconfirmed",
    )

    def __init__(self, resources: tuple[str, ...], *, bound: bool, beginning: bool = False) -> None:
        self.resources = resources
        """The names of the resources. After an adoption, some may have no entry in `places`."""
        self.bound = bound
        """The places are bound to an async job, and stay taken while that job exists."""
        self.beginning = beginning
        """The begin call is still running, so its jobs must not become orphans."""
        self.places: tuple[HeldJob, ...] = ()
        self.states: tuple[ClientState, ...] = ()
        """For each place, the state of its shard."""
        self.running: set[HeldJob] = set()
        """The jobs that still need the places."""
        self.unconfirmed: set[HeldJob] = set()
        """The async jobs whose end the store has not confirmed."""
        self.interrupted: set[HeldJob] = set()
        """The jobs whose end call has raised, possibly before it could stop tracking them."""
        self._watches: tuple[_Watch, ...] = ()
        self._lost: HeldJob | None = None

    def add_job(self, state: ClientState, job: HeldJob) -> None:
        """Make the lease of ``job`` depend on the places, which are added afterwards."""
        watch = _Watch(state, job)
        self._watches += (watch,)
        self.running.add(job)
        if job.is_async:
            self.unconfirmed.add(job)
        job.watchers += (watch,)
        job.limited = self

    def add_place(self, state: ClientState, place: HeldJob) -> None:
        """Add a place. Its loss is reported to all jobs."""
        self.states += (state,)
        self.places += (place,)
        place.watchers += self._watches
        place.place_of = self

    def review(self) -> None:
        """Have the callback loops look at the jobs again."""
        for watch in self._watches:
            watch.set()

    def note_interrupted(self, job: HeldJob) -> None:
        """Have the places released in the background, after the end of ``job`` has raised."""
        self.interrupted.add(job)
        self.review()

    def lost_place(self, now: float) -> HeldJob | None:
        """Return a place that was lost before it was released, or None. A loss is final."""
        for place in self.places if self._lost is None else ():
            if not place.is_valid(now) and not place.ended:  # another thread may set `ended`
                self._lost = place
                break
        return self._lost

    @property
    def deadline(self) -> float:
        """The time until which all places are certain to be held without another renewal."""
        return min(map(self.deadline_of, self.places), default=inf)

    @staticmethod
    def deadline_of(place: HeldJob) -> float:
        """Return the deadline of one place. A place that was released limits no running step."""
        return inf if place.ended else -inf if place.evicted else place.deadline


class _Watch:
    """A `Signal` that queues a job for the callback loop of its shard. Any thread can set it."""

    __slots__ = ("_job", "_state")

    def __init__(self, state: ClientState, job: HeldJob) -> None:
        self._state, self._job = state, job

    def set(self) -> None:
        self._state.holdings.to_review.append(self._job)
        self._state.outbox.callback_wakeup.set()

    def clear(self) -> None:
        """Do nothing: the callback loop empties the queue."""
