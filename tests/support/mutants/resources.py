"""Deliberate bugs in limits, shared locks and the history. The checks must detect each one."""

from __future__ import annotations

from math import inf

import pytest
from msgspec.structs import replace

from distjob.history import rules as history
from distjob.limits import permit_set as places
from distjob.limits import protocol as limits
from distjob.limits import stale as bound
from distjob.limits.rules import ResourceRecord, terms_of

Patch = pytest.MonkeyPatch


def limit_off_by_one(patch: Patch) -> None:
    """Admit one holder more than the limit. Exclusive requests still work."""

    def has_room(self, ticket):
        terms = map(terms_of, (ticket, *(place.ticket for place in self.places)))
        return all(len(self.places) < each.capacity + each.shared for each in terms)

    patch.setattr(ResourceRecord, "has_room", has_room)


def limits_of_holders_ignored(patch: Patch) -> None:
    """Apply only the limit of the request, unless the resource is held exclusively."""

    def has_room(self, ticket):
        shared = all(terms_of(place.ticket).shared for place in self.places)
        return shared and len(self.places) < terms_of(ticket).capacity

    patch.setattr(ResourceRecord, "has_room", has_room)


def writers_join_readers(patch: Patch) -> None:
    """Admit an exclusive request beside one holder."""
    original = ResourceRecord.has_room

    def has_room(self, ticket):
        return original(self, ticket) or (len(self.places) == 1 and not terms_of(ticket).shared)

    patch.setattr(ResourceRecord, "has_room", has_room)


def readers_pass_writers(patch: Patch) -> None:
    """Admit a request that fits, although others wait."""
    patch.setattr(ResourceRecord, "admits", lambda self, t: not self.paused and self.has_room(t))


def tokens_repeat(patch: Patch) -> None:
    """Round the tokens down."""
    original = ResourceRecord.at
    patch.setattr(ResourceRecord, "at", lambda self, version: original(self, version // 8 + 1))


def ownerless_jobs_lose_places(patch: Patch) -> None:
    """Treat a job without an owner as gone when looking for places that have no job."""
    original = bound._lifetime

    def lifetime(*args, **kwargs):
        seconds = yield from original(*args, **kwargs)
        return 0.0 if seconds == inf else seconds

    patch.setattr(bound, "_lifetime", lifetime)


def places_end_with_session(patch: Patch) -> None:
    """Remove the places of an expired session, although its job stays as an orphan."""
    original = ResourceRecord.evict

    def evict(self, ended, *, wall):
        kept = [p for p in self.places if p.owner_gone or p.ticket.session not in ended]
        record = self if len(kept) == len(self.places) else replace(self, places=tuple(kept))
        return original(record, ended, wall=wall).promote(wall)

    patch.setattr(ResourceRecord, "evict", evict)


def places_of_sync_jobs_kept(patch: Patch) -> None:
    """Keep the place of a sync job in a resource without a limit until the client closes."""
    original = places._release

    def release(state, limited, name, place):
        if limited.bound or terms_of(place.ticket).capacity < 10:
            yield from original(state, limited, name, place)

    patch.setattr(places, "_release", release)


def places_of_discarded_jobs_kept(patch: Patch) -> None:
    """Never remove a place whose job is gone."""
    original = bound._lifetime

    def lifetime(*args, **kwargs):
        return (yield from original(*args, **kwargs)) or inf

    patch.setattr(bound, "_lifetime", lifetime)


def places_kept_while_waiting(patch: Patch) -> None:
    """Keep all places while waiting for another one, in any order, which can deadlock."""

    def may_keep_places(self, item):
        yield from ()
        return True

    original = limits._Request.__init__

    def init(self, *args):
        original(self, *args)
        self.first = round(self.asked * 1000) % self.jobs_item

    patch.setattr(limits._Request, "may_keep_places", may_keep_places)
    patch.setattr(limits._Request, "__init__", init)


def requests_never_gain_priority(patch: Patch) -> None:
    """Make a request for several resources give all of them back whenever one is taken."""
    patch.setattr(limits, "SCARCE_AFTER", inf)
    original = limits._Request.place_request

    def place_request(self, item):
        runner, key, spec = original(self, item)
        return runner, key, replace(spec, asked=None)

    patch.setattr(limits._Request, "place_request", place_request)


def history_reports_ends_as_losses(patch: Patch) -> None:
    """Show a job that its holder has ended as lost."""

    def merge(entries):
        lost = history.Outcome.LOST
        return [
            replace(e, outcome=lost) if e.outcome == "ended" else e for e in history.merge(entries)
        ]

    patch.setattr("distjob.history.protocol.merge", merge)


def history_not_merged(patch: Patch) -> None:
    """Keep every report about a request as an entry of its own."""
    patch.setattr("distjob.history.codec.merge", list)
    patch.setattr("distjob.history.protocol.merge", list)
