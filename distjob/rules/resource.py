"""The state of one resource as an immutable record, and the pure functions that change it.

A *resource* is a name that several clients can hold at once. Each holder has a *place* in it. A
request is *shared* (one place) or *exclusive* (the whole resource).

The record has no limit of its own. Each ticket (request) carries one in its `Terms`, and a ticket
is admitted if fewer places are taken than the smallest limit among the holders and that ticket. An
exclusive request is one with the limit 1. The queue is strictly first in, first out, so shared
requests cannot starve an exclusive one.

A holder's token is the version of the commit that granted its place. To give every holder its own
token, a commit grants at most one place. If the next waiter fits as well, it is *due*: the commit
wakes it, and its client sends the next commit.

A place can be *bound* to async jobs of VMs. Like such a job, it then outlives its owner's session,
and can be detached and adopted.

`ResourceRecord` has the interface of `JobRecord`, so the protocol treats a resource as a VM with a
reserved name (reserved.py). The stored form is in codec.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from functools import lru_cache
from itertools import filterfalse
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from distjob.rules.jobs import Slot
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AsyncHolder, Holder, Left, Ticket, Verdict

MAX_PLACES = 1000
"""The most holders of one resource, because each request and release rewrites the whole record."""


class Terms(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """The mode and the limit of a request for a resource, stored in its ticket's extension data."""

    shared: bool = False
    limit: int = 0
    """For a shared request, the most holders that it accepts, including itself; 0 means any."""

    @property
    def capacity(self) -> int:
        """The most places that may be taken while this ticket has one."""
        return (self.limit or MAX_PLACES) if self.shared else 1


class Place(AsyncHolder, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """A holder of a resource. Of an async job's fields it uses ``outlives`` and ``owner_gone``."""

    bound: tuple[tuple[str, str], ...] = ()
    """The VM and the id of each async job that the place is bound to."""


class _Extension(msgspec.Struct, omit_defaults=True):
    resource: Terms
    labels: dict[str, str] = {}


def encode_terms(terms: Terms, labels: Mapping[str, str]) -> msgspec.Raw:
    """Return the extension data of a ticket with these terms and labels."""
    return msgspec.Raw(msgspec.json.encode(_Extension(terms, dict(labels)), order="sorted"))


def decode_terms(more: msgspec.Raw) -> Terms:
    """Return the terms in a ticket's extension data. Raises `msgspec.DecodeError` without them."""
    return _decode_terms(bytes(more))


@lru_cache(maxsize=4 * MAX_PLACES)  # each admission looks at the terms of all holders
def _decode_terms(more: bytes) -> Terms:
    return msgspec.json.decode(more, type=_Extension).resource


def terms_of(ticket: Ticket) -> Terms:
    """Return the terms of a resource's ticket."""
    return decode_terms(ticket.more)


def is_place(ticket: Ticket) -> bool:
    """Return whether ``ticket`` is for a resource: it requests no job of a VM."""
    return ticket.job is None and ticket.agent is None


def configured_limit(limits: Mapping[str, int], name: str) -> int | None:
    """Return the smallest limit whose shell pattern matches ``name``; None if none matches.

    A pattern also matches the name that is spelled the same, such as ``[::1]/out``.
    """
    matches = (n for pattern, n in limits.items() if pattern == name or fnmatchcase(name, pattern))
    return min(matches, default=None)


def smallest_limit(tickets: Iterable[Ticket]) -> int | None:
    """Return the smallest limit that one of these shared tickets has; None if none has one."""
    return min(filter(None, (terms_of(ticket).limit for ticket in tickets)), default=None)


class ResourceRecord(JobRecord, frozen=True, gc=False):
    """The holders and waiters of one resource. The three slots of a VM stay empty."""

    is_resource: ClassVar[bool] = True

    places: tuple[Place, ...] = ()
    """The holders, oldest first."""
    suspended: bool = False
    """The store pauses grants; see pause.py. This field is not stored."""

    # -- queries -------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        return not (self.places or self.queue or self.evicted)

    @property
    def paused(self) -> bool:
        """Whether the pending commit can grant nothing: it grants a place already, or must not."""
        return self.suspended or not all(place.token for place in self.places)

    def holders(self) -> Iterator[tuple[Slot, Holder]]:
        """Yield each place. All of them are reported as the sync slot."""
        return ((Slot.SYNC, place) for place in self.places)

    def owners(self) -> list[Holder]:
        return [place for place in self.places if not place.owner_gone]

    def owned(self, ticket_id: str) -> Place | None:
        place = self.lasting(ticket_id)
        return None if place is None or place.owner_gone else place

    def lasting(self, ticket_id: str) -> Place | None:
        return next((place for place in self.places if place.ticket.id == ticket_id), None)

    def bound_to(self, job: tuple[str, str]) -> Place | None:
        """Return the place that is bound to ``job``, a VM and a job id, or None."""
        return next((place for place in self.places if job in place.bound), None)

    def has_room(self, ticket: Ticket) -> bool:
        """Return whether the limits of ``ticket`` and of all holders allow one more place."""
        tickets = (ticket, *(place.ticket for place in self.places))
        return all(len(self.places) < terms_of(each).capacity for each in tickets)

    def due(self) -> list[Ticket]:
        """Return the waiter to which the next commit outside a pause grants a place, if any."""
        return [ticket for ticket in self.queue[:1] if self.has_room(ticket)]

    def fitting(self) -> list[Ticket]:
        """Return the first waiters for which there is room. Each needs only its own commit."""
        capacity = min((terms_of(p.ticket).capacity for p in self.places), default=MAX_PLACES)
        for index, ticket in enumerate(self.queue):
            capacity = min(capacity, terms_of(ticket).capacity)
            if len(self.places) + index >= capacity:
                return list(self.queue[:index])
        return list(self.queue)

    def admits(self, ticket: Ticket) -> bool:
        """Return whether this ticket can start now: no other waits before it, and it fits."""
        is_first = not self.queue or self.queue[0].id == ticket.id
        return is_first and not self.paused and self.has_room(ticket)

    def blockers(self, ticket: Ticket) -> tuple[tuple[Slot, Holder], ...]:  # noqa: ARG002
        """Return all holders. They block the first waiter, and so all others."""
        return tuple(self.holders())

    # -- changes -------------------------------------------------------------------------------

    def evict(self, ended: Collection[str], *, wall: float) -> JobRecord:
        """Remove all that belongs to the ``ended`` sessions, except places that outlive them."""
        if self.sessions().isdisjoint(ended):
            return self
        places = tuple(
            place
            if place.owner_gone or place.ticket.session not in ended
            else replace(place, owner_gone=Left.ORPHANED)
            for place in self.places
            if place.owner_gone or place.outlives or place.ticket.session not in ended
        )
        return replace(
            self,
            places=places,
            queue=tuple(ticket for ticket in self.queue if ticket.session not in ended),
            evicted=tuple(notice for notice in self.evicted if notice.session not in ended),
        ).promote(wall)

    def at(self, version: int) -> ResourceRecord:
        return replace(self, places=tuple(place.minted(version) for place in self.places))

    def promote(self, wall: float) -> JobRecord:
        """Grant the first waiter its place if it can start."""
        if not self.queue or not self.admits(self.queue[0]):
            return self
        return replace(self._grant(self.queue[0], wall), queue=self.queue[1:])

    def without(self, free: Callable[[Ticket], bool], drop: Callable[[Ticket], bool]) -> JobRecord:
        places = tuple(place for place in self.places if not free(place.ticket))
        return replace(self, places=places, queue=tuple(filterfalse(drop, self.queue)))

    def with_lasting(self, old: AsyncHolder, new: AsyncHolder) -> JobRecord:
        return replace(self, places=tuple(new if place is old else place for place in self.places))

    def _grant(self, ticket: Ticket, wall: float) -> JobRecord:
        return replace(self, places=(*self.places, Place(ticket, wall)))


def as_resource(record: JobRecord) -> ResourceRecord:
    """Return a resource's record as a `ResourceRecord`. Without a value it is an idle VM's."""
    return record if isinstance(record, ResourceRecord) else ResourceRecord(suspended=record.paused)


def request_place(
    record: JobRecord, ticket: Ticket, *, wall: float, wait: bool, senior: bool = False
) -> tuple[Verdict, JobRecord]:
    """Grant, queue or refuse a request for a place, as `JobRecord.request` does for a job.

    A ``senior`` request has waited before, and joins the queue ahead of those that asked later.
    """
    resource = as_resource(record)
    verdict, new = resource.request(ticket, wall=wall, wait=wait)
    if new is resource:
        return verdict, record
    if senior and verdict is Verdict.WAITING:
        queue = resource.queue
        index = next((i for i, other in enumerate(queue) if other.asked > ticket.asked), len(queue))
        new = replace(resource, queue=(*queue[:index], ticket, *queue[index:])).promote(wall)
        verdict = Verdict.GRANTED if new.owned(ticket.id) else verdict
    return verdict, new


def bind(record: JobRecord, ticket_id: str, jobs: tuple[tuple[str, str], ...]) -> JobRecord:
    """Bind the place of this ticket to ``jobs``. Return ``record`` if the ticket owns no place."""
    place = as_resource(record).owned(ticket_id)
    if place is None or place.bound == jobs:
        return record
    return record.with_lasting(place, replace(place, bound=jobs, outlives=bool(jobs)))


def adopt_place(
    record: JobRecord, ticket: Ticket, job: tuple[str, str]
) -> tuple[Verdict, JobRecord]:
    """Give the place that is bound to this job to ``ticket``, with its terms and a new token.

    The place may still have an owner: the caller has adopted the job, which decides.
    """
    if record.owned(ticket.id):
        return Verdict.GRANTED, record
    place = as_resource(record).bound_to(job)
    if place is None:
        return Verdict.WRONG_JOB, record
    if record.paused:
        return Verdict.BUSY, record
    new_owner = replace(ticket, more=place.ticket.more)
    adopted = replace(place, ticket=new_owner, token=0, owner_gone=None)
    return Verdict.GRANTED, record.with_lasting(place, adopted)


def place_to_replicate(old: JobRecord, new: JobRecord) -> Place | None:
    """Return the place whose change must reach the replicas, as `pause.needs_replicas` decides."""
    before = {place.ticket.id: place for place in as_resource(old).places}
    for place in as_resource(new).places:
        if (was := before.get(place.ticket.id)) and place.outlives and place.bound != was.bound:
            return place
    return None
