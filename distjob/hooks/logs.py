"""Log events to the standard logger ``distjob``.

Every client logs severe events as warnings, with or without hooks: a lost lease, the eviction of
another client's job, a late keep-alive, the first of a series of waits for a slow store, dropped
history entries, an abort request, and stalled progress. It also warns when an outage starts, once a
minute while it lasts, and when it ends. `LogHook` logs all other events. Each log record also has
the event's fields as attributes, for structured logging.
"""

from __future__ import annotations

import logging
from typing import Any

import msgspec

from distjob._util import clock
from distjob.hooks import (
    AbortRequested,
    Begun,
    Blocker,
    Concluded,
    Ended,
    Event,
    Evicted,
    GaveUp,
    HistoryDropped,
    JobEvent,
    Lost,
    Refused,
    RenewalFailed,
    Renewed,
    SessionLost,
    SessionOpened,
    Stalled,
    StoreFailed,
    StoreSlow,
    TimedOut,
    Waiting,
)
from distjob.rules.messages import job_title, owner_name, shown

log = logging.getLogger("distjob")

_OUTAGE_INTERVAL = 60.0
"""Seconds between two warnings about one outage."""

_EVICTION_OUTCOMES = {
    "ended": "was removed: its session had ended",
    "orphaned": "is an orphan: its session has ended; it stays until it is adopted or discarded",
    "force": "was evicted by force",
}


class LogHook:
    """A hook that logs the events that are not warnings: ``connect(..., hooks=[LogHook()])``.

    It logs at INFO: a grant after a long wait, a wait that ended without a grant, a refused
    request, an opened, closed or lost session, and a job that was still held when the client
    closed. It logs the remaining events at DEBUG, including each failed attempt during an outage.

    Args:
        long_wait: The wait, in seconds, from which a grant is logged at INFO. Default: 1.
    """

    def __init__(self, *, long_wait: float = 1.0) -> None:
        self._long_wait = long_wait

    def __call__(self, event: Event) -> None:
        if not event.grave:
            _log(self._level(event), event)

    def _level(self, event: Event) -> int:
        match event:
            case Begun(waited=waited) if waited < self._long_wait:
                return logging.DEBUG
            case Waiting() | Ended() | Concluded() | Renewed():
                return logging.DEBUG
            case RenewalFailed() | StoreFailed() | StoreSlow():  # these repeat during an outage
                return logging.DEBUG
            case _:
                return logging.INFO


def warn(event: Event) -> None:
    """Log ``event`` as a warning if it is severe."""
    if event.grave:
        _log(logging.WARNING, event)


class _Warnings:
    """Logs the warnings of one connection: its outages, and the severe events.

    An outage starts with a failed attempt to renew the session, or to replace a lost one. It ends
    with the first success. Other requests do not count, because some can succeed while others fail.
    """

    def __init__(self) -> None:
        self._is_session_lost = False
        self._outage: tuple[float, float] | None = None
        """The times of the first failure and of the latest warning."""

    def __call__(self, event: Event) -> None:
        if isinstance(event, JobEvent):
            warn(event)
            return
        match event:
            case RenewalFailed():
                self._note_failure(event)
            case StoreFailed(verb="open_session") if self._is_session_lost:
                self._note_failure(event)
            case SessionLost():
                self._is_session_lost = event.how != "closed"
            case SessionOpened():
                self._is_session_lost = False
                self._end_outage(event, "the session was lost, and a new one is open")
            case Renewed() if self._outage:
                self._end_outage(event, "the session was renewed in time")
            case _:
                warn(event)

    def _note_failure(self, event: RenewalFailed | StoreFailed) -> None:
        now, outage = clock.monotonic(), self._outage
        if outage is None:
            self._outage = now, now
            _log(logging.WARNING, event)
            return
        started_at, warned_at = outage
        if now - warned_at >= _OUTAGE_INTERVAL:
            self._outage = started_at, now
            text = "the store is still unavailable %.0f s after the first failure: %s"
            _log(logging.WARNING, event, text, now - started_at, shown(event.error))

    def _end_outage(self, event: Event, outcome: str) -> None:
        outage, self._outage = self._outage, None
        if outage is not None:
            text = "the store is available again %.1f s after the first failure; %s"
            _log(logging.WARNING, event, text, clock.monotonic() - outage[0], outcome)


def _log(level: int, event: Event, *message: Any) -> None:
    """Log ``event``. A format string and its arguments in ``message`` replace its usual text."""
    if log.isEnabledFor(level):
        log.log(level, *(message or _message(event)), extra=_extra_fields(event))


def _message(event: Event) -> tuple[Any, ...]:
    """Return the format string for ``event`` followed by its arguments, as `logging` takes them."""
    if not isinstance(event, JobEvent):
        return _session_message(event)
    text, *arguments = _job_message(event)
    if event.resource:
        text = text.replace("VM", "resource", 1)
    if not event.controller:  # an event that a program has created itself
        return text, *arguments
    return f"{text} (api %r, controller %r)", *arguments, event.api, event.controller


def _job_message(event: JobEvent) -> tuple[Any, ...]:  # noqa: C901, PLR0912  one case per event
    job = job_title(event.job, event.job_name)
    match event:
        case Waiting():
            text = "VM %r: %s is waiting behind %d job(s); blocked by %s"
            blockers = ", ".join(map(_describe_blocker, event.blockers)) or "earlier waiters"
            return text, event.vm, job, event.depth, blockers
        case Begun():
            text = "VM %r: %s was granted after %.3f s, token %d"
            return text, event.vm, job, event.waited, event.token
        case TimedOut():
            text = "VM %r: %s was not granted in %.1f s; blocked by %s"
            blockers = ", ".join(map(_describe_blocker, event.blockers)) or "earlier waiters"
            return text, event.vm, job, event.waited, blockers
        case GaveUp():
            return "VM %r: %s stopped waiting after %.1f s", event.vm, job, event.waited
        case Refused():
            text = "VM %r: %s was refused: the queue is full, with %d held or waiting jobs"
            return text, event.vm, job, event.depth
        case Ended():
            text = "VM %r: %s ended after %.3f s, token %d%s"
            failure = f", with {shown(event.error)}" if event.error else ""
            return text, event.vm, job, event.held, event.token, failure
        case Lost():
            text = "VM %r: the lease of %s is lost after %.1f s, token %d: %s"
            return text, event.vm, job, event.held, event.token, event.why
        case AbortRequested():
            reason = f": {shown(event.reason)}" if event.reason else ""
            text = "VM %r: %s is asked to abort by %s%s"
            return text, event.vm, job, owner_name(event.by), reason
        case Stalled():
            return "VM %r: %s has made no progress for %.0f s", event.vm, job, event.seconds
        case Concluded():
            return "VM %r: %s has the outcome %r", event.vm, job, event.outcome
        case Evicted():
            holder, outcome = owner_name(event.owner), _EVICTION_OUTCOMES[event.how]
            if event.resource and event.how == "orphaned":
                outcome = "has no owner: its session has ended; it stays taken while its job exists"
            state = f"held {event.seconds:.1f} s, token {event.token}"
            if not event.token:
                state = f"waited {event.seconds:.1f} s"
            text = "VM %r: %s of %s, %s, ticket %r, %s"
            return text, event.vm, job, holder, state, event.ticket, outcome
        case _:
            return "%r", event


def _session_message(event: Event) -> tuple[Any, ...]:
    match event:
        case Renewed():
            text = "the session was renewed %.3f s late; its TTL is %g s"
            return text, event.late, event.ttl
        case SessionOpened():
            return "session %s was opened; its TTL is %g s", shown(event.session), event.ttl
        case SessionLost(how="closed"):
            return "session %s was closed", shown(event.session)
        case SessionLost():
            return "session %s is lost: %s", shown(event.session), shown(event.why)
        case RenewalFailed(seconds=seconds) if seconds < 0.05:  # no time is left for a retry
            return "the session could not be renewed in time: %s", shown(event.error)
        case RenewalFailed():
            text = (
                "the session could not be renewed; retrying for %.1f s before its jobs are lost: %s"
            )
            return text, event.seconds, shown(event.error)
        case StoreFailed(verb="open_session"):
            return "a session could not be opened: %s", shown(event.error)
        case StoreFailed():
            outcome = "outcome unknown" if event.unanswered else "not applied"
            return "store operation %s failed (%s): %s", event.verb, outcome, shown(event.error)
        case StoreSlow():
            text = (
                "the store is slow or overloaded, or this process is busy:"
                " a call waited %.1f s; calls waiting now: %d"
            )
            return text, event.waited, event.waiting
        case HistoryDropped():
            return "history entries were dropped: %s", shown(event.why)
        case _:
            return "%r", event


def _describe_blocker(blocker: Blocker) -> str:
    return f"{job_title(blocker.job, blocker.job_name)} of {owner_name(blocker.owner)}"


def _extra_fields(event: Event) -> dict[str, Any]:
    """Return the fields of ``event`` for the ``extra`` argument of a log call.

    The key ``event`` is the class name. An owner is flattened to ``controller``, ``host`` and
    ``pid``.
    """
    fields = {"event": type(event).__name__, **msgspec.structs.asdict(event)}
    if isinstance(event, Evicted):
        del fields["owner"]
        fields |= msgspec.structs.asdict(event.owner)
    if isinstance(event, AbortRequested):
        fields["by"] = owner_name(event.by)
    if isinstance(event, TimedOut | Waiting):
        fields["blockers"] = [_describe_blocker(blocker) for blocker in event.blockers]
    return fields
