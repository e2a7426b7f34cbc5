"""A hook that exports Prometheus metrics: ``connect(..., hooks=[Metrics()])``.

Metrics are labelled by job type and never by VM or resource, which keeps the number of series
bounded. A permit in a resource has the type ``resource shared`` or ``resource exclusive``.
The outcomes of accepted jobs also have the job's name, which selects a handler.

This module needs the ``metrics`` extra: ``pip install "distjob-vm[metrics]"``. No other part of
distjob imports it.

Some gauges are computed at scrape time. In prometheus_client's multiprocess mode a scrape reads
only stored values, so these gauges are also stored after each event that affects them.
"""

from __future__ import annotations

import math
import os
import threading
from functools import partial
from typing import Literal, get_args
from weakref import WeakSet

try:
    from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        'distjob.hooks.metrics needs prometheus-client: pip install "distjob-vm[metrics]"',
        name=error.name,
    ) from None

from distjob._util import clock
from distjob._util.locks import signal_safe
from distjob.hooks import (
    Begun,
    Concluded,
    Ended,
    Event,
    Evicted,
    Fate,
    GaveUp,
    HistoryDropped,
    How,
    JobEvent,
    Lost,
    Refused,
    RenewalFailed,
    Renewed,
    SessionLost,
    SessionOpened,
    StoreFailed,
    StoreSlow,
    TimedOut,
    Waiting,
)
from distjob.rules.jobs import AsyncJob, Job
from distjob.rules.messages import job_name
from distjob.rules.ticket import JobFields

_WAIT_BUCKETS = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    5,
    10,
    30,
    60,
    300,
)
_HOLD_BUCKETS = (0.01, 0.05, 0.1, 0.5, 1, 5, 10, 30, 60, 300, 900, 3600, 14400, 86400)
_DEPTH_BUCKETS = (1, 2, 3, 5, 10, 20, 50, 100, 200, 500)
_LATENESS_BUCKETS = (0.005, 0.01, 0.02, 0.05, 0.1, 0.17, 0.25, 0.35, 0.45, 0.57)
_Mode = Literal["livesum", "livemin", "livemax", "max"]
"""How multiprocess mode combines the values of a gauge. Only "max" includes dead processes."""


class Metrics:
    """A hook that records Prometheus metrics. One instance can serve all clients of a process.

    Pass it to a client when the client is created, so that the gauges count every job. Thread-safe.
    """

    def __init__(self, registry: CollectorRegistry = REGISTRY) -> None:
        """Create and register the metrics.

        Args:
            registry: The registry to use. Default: the global registry of prometheus_client.

        Raises:
            ValueError: Another `Metrics` instance already uses ``registry``.
        """

        def counter(name: str, description: str, *labels: str) -> Counter:
            return Counter(f"distjob_{name}", description, labels, registry=registry)

        def gauge(name: str, description: str, *labels: str, mode: _Mode = "livesum") -> Gauge:
            return Gauge(
                f"distjob_{name}", description, labels, registry=registry, multiprocess_mode=mode
            )

        def histogram(
            name: str, description: str, *labels: str, buckets: tuple[float, ...]
        ) -> Histogram:
            return Histogram(
                f"distjob_{name}", description, labels, registry=registry, buckets=buckets
            )

        self._known_types = set[str]()
        """No label names a VM, a session or a ticket, so the series do not grow with the fleet."""
        self._lock = signal_safe(threading.RLock())
        self._started_at = dict[str, dict[tuple[str, int], float]]()
        """Start time of each held job, by job type and then by (VM, token), oldest first."""
        self._deadlines = dict[str, float]()
        """The deadline of each open session, on the monotonic clock."""
        self._held = gauge("held", "Jobs currently held.", "type")
        self._oldest = gauge(
            "longest_held_seconds", "Age of the oldest held job.", "type", mode="livemax"
        )
        self._waiting = gauge("waiting", "Requests currently waiting.", "type")
        self._session_up = gauge("session_up", "Open sessions, at most one per client and shard.")
        self._session_up.set_function(lambda: len(self._deadlines))
        self._deadline = gauge(
            "deadline_seconds",
            "Time until leases are lost unless the session is renewed; 0 without a session.",
            mode="livemin",
        )
        # A process that never connects, such as the parent of the workers, must not be the minimum.
        self._deadline.set(math.inf)
        self._deadline.set_function(self._seconds_to_deadline)
        self._wait = histogram(
            "wait_seconds",
            "Time from begin to its outcome.",
            "type",
            "outcome",
            buckets=_WAIT_BUCKETS,
        )
        self._hold = histogram(
            "hold_seconds", "Time for which jobs were held.", "type", buckets=_HOLD_BUCKETS
        )
        self._depth = histogram(
            "queue_depth",
            "Held and waiting jobs ahead of a new waiter.",
            "type",
            buckets=_DEPTH_BUCKETS,
        )
        self._late = histogram(
            "keep_alive_late_ratio",
            "Keep-alive delay as a fraction of the TTL; leases are lost at 0.57.",
            buckets=_LATENESS_BUCKETS,
        )
        self._sessions_lost = counter("sessions_lost", "Sessions that ended.", "how")
        self._failed = counter("renewals_failed", "Failed keep-alives.")
        self._dropped = counter("history_dropped", "Times that history entries were dropped.")
        self._errors = counter("store_errors", "Failed store operations.", "verb", "outcome")
        self._delayed = counter(
            "store_delayed", "Requests that waited in the client for 1 s or more for a slow store."
        )
        for how in get_args(How):
            self._sessions_lost.labels(how)
        self._refused = counter("refused", "Requests refused because of max_queued.", "type")
        self._timed_out = counter("timed_out", "Requests that timed out.", "type")
        self._lost = counter("lost", "Jobs lost by their holder.", "type", "how")
        self._evicted = counter(
            "evicted", "Jobs of other clients that were evicted.", "type", "how"
        )
        by_outcome = "type", "name", "outcome"
        self._outcomes = counter("outcomes", "Accepted jobs ended or given up.", *by_outcome)
        # Names are not known in advance, so the counter starts at 1, which Prometheus does not
        # count as an increase. An alert on this gauge also sees the first failure.
        self._last_outcome = gauge(
            "last_outcome_timestamp_seconds",
            "When an accepted job last had this outcome, in seconds since the epoch.",
            *by_outcome,
            mode="max",
        )
        # A client can find an orphan of a kind that it has never begun itself.
        for kind in AsyncJob:
            self._init_series(job_name(JobFields("", Job.ASYNC, kind=kind)))
        self._pid = os.getpid()
        _INSTANCES.add(self)

    def __call__(self, event: Event) -> None:
        if os.getpid() != self._pid:  # a server that forks in C skips Python's fork hooks
            self._forget_parent()
        if isinstance(event, JobEvent):
            self._record_job_event(event, f"resource {event.job}" if event.resource else event.job)
        else:
            self._record_session_event(event)

    def _record_job_event(self, event: JobEvent, job: str) -> None:
        """Record ``event`` in the series whose ``type`` label is ``job``."""
        match event:
            case Waiting():
                self._init_series(job)
                self._waiting.labels(job).inc()
                self._depth.labels(job).observe(event.depth)
            case Begun():
                self._init_series(job)
                self._record_wait(job, "granted", event.waited, queued=event.queued)
                self._held.labels(job).inc()
                with self._lock:
                    self._started_at[job][event.vm, event.token] = clock.monotonic()
            case TimedOut():
                self._record_wait(job, "timed out", event.waited)
                self._timed_out.labels(job).inc()
            case GaveUp():
                self._record_wait(job, "gave up", event.waited)
            case Refused():
                self._init_series(job)
                self._refused.labels(job).inc()
            case Ended():
                self._record_release(event, job)
            case Lost():
                self._record_release(event, job)
                self._lost.labels(job, event.how).inc()
            case Evicted():
                self._evicted.labels(job, event.how).inc()
            case Concluded():
                self._outcomes.labels(job, event.job_name, event.outcome).inc()
                self._last_outcome.labels(job, event.job_name, event.outcome).set(clock.wall())

    def _record_session_event(self, event: Event) -> None:
        match event:
            case Renewed():
                self._late.observe(event.late / event.ttl)
                self._set_deadline(event.session, event.seconds)
            case SessionOpened():
                self._set_deadline(event.session, event.seconds)
            case SessionLost():
                self._sessions_lost.labels(event.how).inc()
                with self._lock:
                    self._deadlines.pop(event.session, None)
            case RenewalFailed():
                self._failed.inc()
            case HistoryDropped():
                self._dropped.inc()
            case StoreSlow():
                self._delayed.inc()
            case StoreFailed():
                outcome = "unanswered" if event.unanswered else "not done"
                self._errors.labels(event.verb, outcome).inc()
        with self._lock:
            self._session_up.set(len(self._deadlines))
            self._deadline.set(self._seconds_to_deadline())
            for job, started in tuple(self._started_at.items()):
                if started:
                    self._oldest.labels(job).set(self._oldest_age(job))

    def _set_deadline(self, session: str, seconds: float) -> None:
        with self._lock:
            self._deadlines[session] = clock.monotonic() + seconds

    def _seconds_to_deadline(self) -> float:
        """Return the seconds until the earliest session deadline, or 0 if no session is open."""
        with self._lock:
            earliest = min(self._deadlines.values(), default=0.0)
        return max(0.0, earliest - clock.monotonic())

    def _oldest_age(self, job: str) -> float:
        """Return the age in seconds of the oldest held job of this type, or 0."""
        with self._lock:
            since = next(iter(self._started_at[job].values()), None)
        return 0.0 if since is None else clock.monotonic() - since

    def _init_series(self, job: str) -> None:
        """Create the series of a job type at zero.

        Prometheus does not count the first sample of a series as an increase.
        """
        if job not in self._known_types:
            # Create the entry first: other threads use it as soon as the type is marked as known.
            self._started_at.setdefault(job, {})
            self._known_types.add(job)
            self._oldest.labels(job).set_function(partial(self._oldest_age, job))
            for how in get_args(How):
                self._lost.labels(job, how)
            for fate in get_args(Fate):
                self._evicted.labels(job, fate)
            self._refused.labels(job)
            self._timed_out.labels(job)

    def _record_wait(self, job: str, outcome: str, seconds: float, *, queued: bool = True) -> None:
        self._wait.labels(job, outcome).observe(seconds)
        if queued:
            self._waiting.labels(job).dec()

    def _record_release(self, event: Ended | Lost, job: str) -> None:
        self._hold.labels(job).observe(event.held)
        self._held.labels(job).dec()
        with self._lock:
            self._started_at[job].pop((event.vm, event.token), None)
            self._oldest.labels(job).set(self._oldest_age(job))

    def _forget_parent(self) -> None:
        """Drop the sessions and jobs that a forked child has inherited, and does not hold."""
        self._lock = signal_safe(threading.RLock())
        self._pid = os.getpid()
        self._deadlines.clear()
        for started in self._started_at.values():
            started.clear()


_INSTANCES = WeakSet[Metrics]()


def _after_fork() -> None:
    for metrics in _INSTANCES:
        metrics._forget_parent()  # noqa: SLF001


os.register_at_fork(after_in_child=_after_fork)
