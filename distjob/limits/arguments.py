"""Validates the arguments of the client's calls about resources, and builds their operations."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import TypeAlias

from distjob._util.durations import Seconds, check_hold, check_wait
from distjob._util.labels import check_label
from distjob._util.names import check_vm
from distjob.drivers.arguments import check_tickets, parse_labels
from distjob.errors import BadRequest, JobTimeout, QueueFull
from distjob.limits.kind import RESOURCE, PermitStatus
from distjob.limits.protocol import PermitRequest
from distjob.limits.rules import MAX_PERMITS, Terms, configured_limit, encode_terms
from distjob.limits.status import ResourceStatus, complete_holders, complete_permits
from distjob.protocol import admin
from distjob.protocol import begin as begin_ops
from distjob.protocol.begin_many import Item
from distjob.protocol.effects import Op
from distjob.protocol.state import ClientState, HeldJob
from distjob.rules.labels import decode_labels

Limits: TypeAlias = Mapping[str, int | str | None] | Collection[str]
"""The ``limits`` of a begin call: the terms for each resource, or only the resources' names."""

log = logging.getLogger("distjob")


def check_resource(name: object) -> str:
    """Return ``name`` if it is a valid name of a resource. The rules are those for a VM's name."""
    return check_vm(name, "resource")


def check_limit(name: str, limit: object) -> int:
    """Return ``limit`` if it is a valid limit for the resource or the pattern ``name``."""
    if isinstance(limit, int) and not isinstance(limit, bool):
        if 1 <= limit <= MAX_PERMITS:
            return int(limit)
        got = str(limit) if abs(limit) < 1e18 else "a number far out of range"
    else:
        got = f"{limit!r:.80}"
    raise BadRequest(
        f"resource {name!r}: a limit must be an int from 1 to {MAX_PERMITS}, got {got}"
    )


def check_limits(limits: object) -> Mapping[str, int]:
    """Validate and copy a client's limits by name pattern. None means that there are none."""
    if limits is None:
        return {}
    if not isinstance(limits, Mapping) or not all(isinstance(key, str) for key in limits):
        raise BadRequest(f"limits must map names or patterns to numbers, got {limits!r:.80}")
    return {pattern: check_limit(pattern, n) for pattern, n in limits.items()}


def permit_request(
    name: str,
    limits: Mapping[str, int],
    *,
    limit: object = None,
    shared: object = False,
    api: str = "",
    labels: object = None,
    hold: Seconds | None = None,
) -> PermitRequest:
    """Describe a request for the resource ``name``. ``limits`` has the client's limits by pattern.

    The request is exclusive unless it has a ``limit`` or is ``shared``.
    """
    check_resource(name)
    if not isinstance(shared, bool):
        raise BadRequest(
            f"resource {name!r}: shared must be True or False, got {shared!r:.80};"
            " pass a number of permits as limit="
        )
    terms = Terms()
    if shared or limit is not None:
        own = None if limit is None else check_limit(name, limit)
        given = filter(None, (own, configured_limit(limits, name)))
        terms = Terms(shared=True, limit=min(given, default=0))
        if terms.limit and "*" in name:
            warn_about_pattern(name)
    return PermitRequest(
        check_label("api", api or "acquire"),
        more=encode_terms(terms, decode_labels(parse_labels(name, labels, "resource"))),
        hold=math.inf if hold is None else check_hold(hold),
    )


@lru_cache  # warn once for each name
def warn_about_pattern(name: str) -> None:
    """Warn that a request with a limit has a pattern in place of a name."""
    log.warning(
        "resource name %r looks like a pattern, but names one resource: patterns work only under"
        " limits: in the settings. Pass the full name",
        name,
    )


def permit_items(limits: object, configured: Mapping[str, int], api: str) -> list[Item]:
    """Describe the ``limits`` of a begin call: each resource's name and request, sorted by name.

    ``configured`` has the client's limits by pattern. The permits get the ``api`` of the job.
    """
    if limits is None:
        return []
    if isinstance(limits, str | bytes) or not isinstance(limits, Iterable):
        raise BadRequest(
            f"limits must be {{name: limit}} or a list of names, got {limits!r:.80};"
            " for example limits={'host-a/out': 2}"
        )
    wanted = limits if isinstance(limits, Mapping) else dict.fromkeys(map(check_resource, limits))
    items = []
    for name in sorted(map(check_resource, wanted)):
        value = wanted[name]
        if value is None and configured_limit(configured, name) is None:
            raise BadRequest(
                f"resource {name!r}: no pattern under limits: in the settings matches it; add one,"
                f" or pass limits={{{name!r}: N}}"
            )
        if isinstance(value, str) and value not in ("shared", "exclusive"):
            raise BadRequest(
                f"resource {name!r}: a limit must be an int, None, 'shared' or 'exclusive',"
                f" got {value!r:.80}"
            )
        limit = None if isinstance(value, str) else value
        request = permit_request(
            name, configured, limit=limit, shared=value != "exclusive", api=api
        )
        items.append(Item(name, request))
    return items


def acquire(
    state: ClientState, name: str, request: PermitRequest, wait: Seconds | None
) -> Op[HeldJob]:
    """Build the operation that takes a permit and waits ``wait`` seconds, or the default time."""
    timeout = state.wait if wait is None else check_wait(wait)
    return _acquire(state, check_resource(name), request, timeout)


def _acquire(state: ClientState, name: str, request: PermitRequest, wait: float) -> Op[HeldJob]:
    try:
        return (yield from begin_ops.begin(state, name, request, wait))
    except (JobTimeout, QueueFull) as error:
        yield from complete_holders(state, error)
        raise


def evict(
    state: ClientState, name: str, tickets: Iterable[str], reason: str
) -> Op[list[PermitStatus]]:
    """Build the operation that removes holders and waiters of a resource by force."""
    tickets, reason = check_tickets(name, tickets, "resource"), check_label("reason", reason)
    return _evict(state, check_resource(name), tickets, reason)


def _evict(
    state: ClientState, name: str, tickets: Collection[str], reason: str
) -> Op[list[PermitStatus]]:
    evicted = yield from admin.evict(state, name, tickets, reason, RESOURCE)
    return (yield from complete_permits(state, evicted))


def merge(per_shard: Iterable[Sequence[ResourceStatus]]) -> Sequence[ResourceStatus]:
    """Merge the resources of all shards, sorted by name."""
    return sorted((one for shard in per_shard for one in shard), key=attrgetter("name"))
