"""A hook that creates OpenTelemetry spans: ``connect(..., hooks=[Spans()])``.

A request that waits gets a ``distjob wait`` span, and a held job gets a ``distjob hold`` span. Both
belong to the trace of the code that began the job. If the holder used `traced`, the wait spans of
the requests that it blocks link to the holder's span. The spans of a permit in a resource have the
attribute ``distjob.resource`` instead of ``distjob.vm``.

This module needs the ``otel`` extra: ``pip install "distjob-vm[otel]"``. The extra installs only
the OpenTelemetry API; the application chooses the SDK. No other part of distjob imports it.
"""

from __future__ import annotations

import re
import threading
import time

try:
    from opentelemetry import trace
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        'distjob.hooks.otel needs opentelemetry-api: pip install "distjob-vm[otel]"',
        name=error.name,
    ) from None

from distjob._util.labels import MAX_LABEL
from distjob._util.locks import signal_safe
from distjob.hooks import (
    Begun,
    Blocker,
    Ended,
    Event,
    GaveUp,
    JobEvent,
    Lost,
    RenewalFailed,
    StoreFailed,
    TimedOut,
    Waiting,
)
from distjob.rules.messages import job_title, owner_name

_TRACE_IDS = re.compile(r" trace=([0-9a-f]{32})-([0-9a-f]{16})$")


def traced(api: str) -> str:
    """Append the current trace and span ids to a label: ``begin(..., api=traced("attach-disk"))``.

    A request that the job blocks sees the ids in its `JobTimeout`, and `Spans` links its wait span
    to the holder's span.

    Args:
        api: The label of the job.

    Returns:
        The label followed by the ids, with the label truncated if the result would be too long.
        Without a current span, the unchanged label.
    """
    context = trace.get_current_span().get_span_context()
    if not context.is_valid:
        return api
    ids = f" trace={context.trace_id:032x}-{context.span_id:016x}"
    return api[: MAX_LABEL - len(ids)] + ids


class Spans:
    """A hook that records waits and held jobs as spans. One instance can serve all clients.

    Thread-safe. A span that is still open when the process is killed is never exported.
    """

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        """Create the hook.

        Args:
            provider: The provider of the tracer. Default: the global tracer provider.
        """
        self._tracer = trace.get_tracer("distjob", tracer_provider=provider)
        self._lock = signal_safe(threading.Lock())
        self._wait_spans = dict[str, trace.Span]()
        """By ticket, until the request is granted or fails."""
        self._hold_spans = dict[str, trace.Span]()
        """By ticket, until the job ends or is lost."""

    def __call__(self, event: Event) -> None:
        match event:
            case Waiting():
                span = self._start_span("wait", event, links=_links_to_blockers(event.blockers))
                span.set_attribute("distjob.depth", event.depth)
                span.set_attribute(
                    "distjob.blockers", [_describe_blocker(blocker) for blocker in event.blockers]
                )
                with self._lock:
                    self._wait_spans[event.ticket] = span
            case Begun():
                self._end_wait_span(event, "granted")
                span = self._start_span("hold", event)
                span.set_attribute("distjob.token", event.token)
                span.set_attribute("distjob.waited", event.waited)
                with self._lock:
                    self._hold_spans[event.ticket] = span
            case TimedOut():
                self._end_wait_span(event, "timed out", failed=True)
            case GaveUp():
                self._end_wait_span(event, "gave up")
            case Ended():
                self._end_hold_span(event)
            case Lost():
                self._end_hold_span(event, loss_reason=event.why)
            case RenewalFailed():
                with self._lock:
                    held = list(self._hold_spans.values())
                for span in held:
                    span.add_event("distjob.renewal_failed", {"error": event.error})
            case StoreFailed():
                trace.get_current_span().add_event(
                    "distjob.store_failed",
                    {"verb": event.verb, "error": event.error, "unanswered": event.unanswered},
                )

    def _start_span(
        self, name: str, event: JobEvent, links: list[trace.Link] | None = None
    ) -> trace.Span:
        subject = "distjob.resource" if event.resource else "distjob.vm"
        return self._tracer.start_span(
            f"distjob {name}",
            attributes={subject: event.vm, "distjob.job": event.job},
            links=links,
        )

    def _end_wait_span(self, event: JobEvent, outcome: str, *, failed: bool = False) -> None:
        with self._lock:
            span = self._wait_spans.pop(event.ticket, None)
        if span is None:
            return  # The request never waited.
        span.set_attribute("distjob.outcome", outcome)
        if failed:
            span.set_status(trace.StatusCode.ERROR, outcome)
        span.end(time.time_ns())

    def _end_hold_span(self, event: JobEvent, loss_reason: str = "") -> None:
        with self._lock:
            span = self._hold_spans.pop(event.ticket, None)
        if span is None:
            return  # This hook did not see the job begin.
        if loss_reason:
            span.set_status(trace.StatusCode.ERROR, f"lost: {loss_reason}")
        span.end(time.time_ns())


def _describe_blocker(blocker: Blocker) -> str:
    job = job_title(blocker.job, blocker.job_name)
    return f"{job} of {owner_name(blocker.owner)}, api {blocker.api}"


def _links_to_blockers(blockers: tuple[Blocker, ...]) -> list[trace.Link]:
    """Return links to the spans of those blockers whose ``api`` label was made by `traced`."""
    matches = (_TRACE_IDS.search(blocker.api) for blocker in blockers)
    return [
        trace.Link(
            trace.SpanContext(int(ids[1], 16), int(ids[2], 16), is_remote=True),
            {"distjob.relation": "waits for"},
        )
        for ids in matches
        if ids
    ]
