"""Offer jobs on a fixed schedule through a slow link, and account for each of them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from support.overload.controller import Call
from support.overload.processes import THIS_CHECKOUT, Process, call_all
from support.overload.servers import new_namespace, settings_for
from support.slow_link import SlowLink

CAPACITY = 100
"""The jobs per second that a limited link carries, at the bytes that a job costs when alone."""
SAMPLE = 50


class Subject(NamedTuple):
    """A lock on a server. Each subject has its own link and namespace."""

    kind: str
    server: str
    api: str
    checkout: Path = THIS_CHECKOUT


class Load(NamedTuple):
    jobs: int
    seconds: float
    """The time over which the jobs' starts are spread."""
    processes: int = 1
    capacity: float | None = CAPACITY
    delay: float = 0.0


class Outcome:
    """The outcomes of the calls to one measured lock."""

    def __init__(self, load: Load, calls: Sequence[Call], lost_migrations: int) -> None:
        assert len(calls) == load.jobs, "the controllers must report every call"
        assert all(call.began is not None for call in calls), "a call has never started"
        failed = [call for call in calls if call.error]
        self.offered, self.completed = len(calls), len(calls) - len(failed)
        self.errors = Counter(f"{call.step} {call.error}" for call in failed)
        self.failed_ends = sum(call.step == "end" for call in failed)
        self.unfinished = sum(call.returned is None for call in calls)
        self.lost = lost_migrations + self.errors["end LeaseLost"]
        self.seconds = max(load.seconds, *(call.returned or 0.0 for call in calls))
        self.share = self.completed / self.seconds / (load.capacity or CAPACITY)
        """The completed jobs as a share of the capacity, until the last call has returned."""
        self.start_seconds = max(call.began for call in calls)
        self.on_schedule = self.start_seconds <= 1.1 * load.seconds

    def __str__(self) -> str:
        errors = ", ".join(f"{count} {name}" for name, count in self.errors.items())
        return (
            f"{self.offered} started in {self.start_seconds:.1f} s,"
            f" {self.completed} completed in {self.seconds:.1f} s,"
            f" {self.lost} leases lost, {self.failed_ends} ends failed, errors: {errors or 'none'}"
        )


def offer(load: Load, subjects: Sequence[Subject]) -> list[Outcome]:
    """Offer ``load`` to each subject, at the same time."""
    with ExitStack() as stack:
        groups = [_prepare(stack, load, subject) for subject in subjects]
        start, outcomes = time.monotonic() + 0.1, []
        for group in groups:
            for process in group:
                process.send("offer", start)
        for group in groups:
            calls = [Call(**fields) for process in group for fields in process.receive()]
            outcomes.append(Outcome(load, calls, sum(call_all(group, "lost"))))
        return outcomes


def _prepare(stack: ExitStack, load: Load, subject: Subject) -> list[Process]:
    """Connect a subject's processes, and then slow their link down."""
    link = stack.enter_context(SlowLink(subject.server))
    group = [
        stack.enter_context(Process(subject.api, subject.checkout)) for _ in range(load.processes)
    ]
    call_all(group, "connect", settings_for(subject.kind, [link.address], new_namespace()))
    call_all(group, "pairs", 2)  # The first job also loads scripts and creates nodes.
    before = link.request_bytes
    group[0].call("pairs", SAMPLE, SAMPLE)
    if load.capacity:
        link.rate = load.capacity * (link.request_bytes - before) / SAMPLE
    for number, process in enumerate(group):
        process.call("prepare", len(range(number, load.jobs, len(group))), load.seconds)
    link.delay = load.delay
    return group
