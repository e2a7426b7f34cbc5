"""The Prometheus metrics at ``/metrics``. They describe the whole namespace.

Metrics are labelled by job type and never by VM, which keeps the number of series bounded. Only
`MAX_RESOURCES` resources get series of their own. The names start with ``distjob_serve_``, unlike
the per-controller metrics of `distjob.hooks.metrics`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from distjob._util import clock
from distjob.limits.announcements import PermitWaiter
from distjob.limits.status import ResourceStatus
from distjob.rules.optional_formats.operations import accepted_state
from distjob.rules.status import JobStatus, VMStatus
from distjob.serve.poller import Poller
from distjob.serve.snapshot import Entry

# The format of generate_latest(). The library's CONTENT_TYPE_LATEST depends on its version.
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
MAX_RESOURCES = 500
"""The number of resources that get series of their own. Those with the most waiters come first."""
_PREFIX = "distjob_serve_"


def exposition(poller: Poller) -> str:
    """Return the poller's current metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    registry.register(_PollerCollector(poller))
    return generate_latest(registry).decode()


class _PollerCollector(Collector):
    """Computes the metrics from the poller's snapshot, without reading the store."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller

    def collect(self) -> Iterator[Metric]:
        poller, snapshot = self._poller, self._poller.snapshot
        last_read = snapshot.last_read
        up = last_read is not None and not snapshot.error
        age = 0.0 if last_read is None else max(0.0, clock.wall() - last_read)
        yield _gauge("store_up", "1 if the last read of the store succeeded.", up)
        yield _gauge("seen_seconds", "Time since the last successful read.", age)
        yield _gauge("look_seconds", "Duration of the last read.", poller.poll_seconds)
        yield CounterMetricFamily(f"{_PREFIX}looks", "Reads of the store.", poller.poll_count)
        yield _gauge("streams", "Open event streams.", poller.stream_count)

        vms = [entry.status for entry in snapshot.vms.values()]
        # A job that holds two slots is listed twice, but counts once.
        held = [job for vm in vms for job in {job.ticket: job for job in vm.holders}.values()]
        # A request that waits for a permit counts in the gauges of its resource.
        waiting = [job for vm in vms for job in vm.waiters if not isinstance(job, PermitWaiter)]
        unreadable = sum(bool(vm.unreadable) for vm in vms)
        unowned = sum(job.needs_owner for job in held)
        aborting = sum(bool(job.abort) for job in held)
        yield _gauge("vms", "Busy VMs.", len(vms))
        yield _gauge("unreadable", "VMs whose record cannot be read.", unreadable)
        yield _gauge("unowned", "Async jobs that need a new owner.", unowned)
        yield _gauge("holds", "Manual holds.", sum(job.on_hold for job in held))
        yield _gauge("abort_requests", "Async jobs with an abort request.", aborting)
        resources = [entry.status for entry in snapshot.resources.values()]
        yield _accepted_gauge(held, resources)
        # During an outage of the store, the snapshot does not show that steps have begun.
        yield _reservation_gauge(held, last_read or 0.0)
        yield _stalled_gauge(snapshot.vms.values(), last_read or 0.0)
        yield from _job_gauges(held, waiting)
        yield from _resource_gauges(resources)


def _gauge(name: str, description: str, value: float) -> Metric:
    return GaugeMetricFamily(_PREFIX + name, description, value)


def _accepted_gauge(held: Sequence[JobStatus], resources: Sequence[ResourceStatus]) -> Metric:
    """Return the number of jobs that workers carry out, by state, job type and name."""
    in_use = {resource.name for resource in resources if resource.holders}
    counts: Counter[tuple[str, str, str]] = Counter()
    for job in held:
        if job.accepted is None:
            continue
        state: str = accepted_state(job.left, job.accepted)
        # If all of its resources are free, the job lacks only a worker.
        if job.awaits_worker and in_use.intersection(job.accepted.waits_for):
            state = "waiting for permits"
        counts[state, job.job, job.accepted.name] += 1
    gauge = GaugeMetricFamily(f"{_PREFIX}accepted", "Accepted jobs.", labels=("state", "type"))
    for (state, kind, name), count in sorted(counts.items()):
        gauge.add_sample(gauge.name, {"state": state} | _accepted_labels(kind, name), count)
    return gauge


def _stalled_gauge(entries: Iterable[Entry[VMStatus]], wall: float) -> Metric:
    """Return for how long accepted jobs have waited while no running job of their name was active.

    The wait alone says nothing: healthy workers may need hours for a long queue.
    """
    waiting: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    running: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    for entry in entries:
        job, inactive = entry.status.long, max(0.0, wall - entry.active_at)
        if job is None or job.accepted is None:
            continue
        if job.awaits_worker or (job.accepted.waits_for and not job.left):
            waiting[job.job, job.accepted.name].append(inactive)
        elif not job.left:
            running[job.job, job.accepted.name].append(inactive)
    description = "Wait of accepted jobs behind running jobs without activity."
    gauge = GaugeMetricFamily(f"{_PREFIX}stalled_seconds", description, labels=("type",))
    for kind, name in sorted(waiting.keys() & running.keys()):
        seconds = min(max(waiting[kind, name]), *running[kind, name])
        gauge.add_sample(gauge.name, _accepted_labels(kind, name), seconds)
    return gauge


def _accepted_labels(kind: str, name: str) -> dict[str, str]:
    return {"type": kind} | ({"name": name} if name else {})


def _reservation_gauge(held: Sequence[JobStatus], wall: float) -> Metric:
    """Return the longest time for which one reserved job has had no owner, by job type."""
    longest: defaultdict[str, float] = defaultdict(float)
    for job in held:
        if job.left and job.reservation:
            longest[job.job] = max(longest[job.job], wall - job.reservation.left_at)
    name = f"{_PREFIX}unowned_reservation_seconds"
    gauge = GaugeMetricFamily(name, "Longest wait of a reserved job for a step.", labels=("type",))
    for kind, seconds in sorted(longest.items()):
        gauge.add_metric([kind], seconds)
    return gauge


def _job_gauges(held: Sequence[JobStatus], waiting: Sequence[JobStatus]) -> list[Metric]:
    """Return the number of jobs and the age of the oldest job, by state and job type."""
    ages: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    for state, jobs in (("held", held), ("waits", waiting)):
        for job in jobs:
            ages[state, job.job].append(job.seconds)
    labels = ("state", "type")
    count = GaugeMetricFamily(f"{_PREFIX}jobs", "Held and waiting jobs.", labels=labels)
    oldest = GaugeMetricFamily(f"{_PREFIX}oldest_seconds", "Age of the oldest job.", labels=labels)
    for label_values, seconds in sorted(ages.items()):
        count.add_metric(label_values, len(seconds))
        oldest.add_metric(label_values, max(0.0, *seconds))
    return [count, oldest]


def _resource_gauges(resources: Sequence[ResourceStatus]) -> Iterator[Metric]:
    """Yield the totals of all resources, and the use and the limit of each."""
    readable = [resource for resource in resources if not resource.unreadable]
    unreadable = len(resources) - len(readable)
    yield _gauge("resources", "Busy resources.", len(resources))
    yield _gauge("unreadable_resources", "Resources whose record cannot be read.", unreadable)
    prefix, labels = f"{_PREFIX}resource_", ("resource", "state")
    limit = GaugeMetricFamily(f"{prefix}limit", "The limit in effect.", labels=labels[:1])
    count = GaugeMetricFamily(f"{prefix}requests", "Holders and waiters.", labels=labels)
    oldest = GaugeMetricFamily(f"{prefix}oldest_seconds", "Age of the oldest.", labels=labels)
    readable.sort(key=lambda resource: (-len(resource.waiters), resource.name))
    for resource in readable[:MAX_RESOURCES]:
        if resource.limit is not None:
            limit.add_metric([resource.name], resource.limit)
        for state, permits in (("held", resource.holders), ("waits", resource.waiters)):
            age = max((permit.seconds for permit in permits), default=0.0)
            count.add_metric([resource.name, state], len(permits))
            oldest.add_metric([resource.name, state], age)
    yield from (limit, count, oldest)
