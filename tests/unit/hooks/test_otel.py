"""The `Spans` hook: the wait and hold spans that an exporter receives, and their links."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from distjob import Client, JobTimeout
from distjob.hooks import Event, RenewalFailed, StoreFailed, Waiting
from distjob.hooks.otel import Spans, traced
from distjob.testing.memory import MemoryServer, MemoryStore
from support.wait import until


@pytest.fixture
def exporter() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def provider(exporter: InMemorySpanExporter) -> TracerProvider:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider


@pytest.fixture
def client(provider: TracerProvider) -> Iterator[Client]:
    with Client(MemoryStore(MemoryServer()), controller="a", hooks=[Spans(provider)]) as client:
        yield client


def finished_spans(exporter: InMemorySpanExporter, name: str) -> list[ReadableSpan]:
    return [span for span in exporter.get_finished_spans() if span.name == f"distjob {name}"]


def test_hold_span_is_a_child_of_the_callers_span(
    client: Client, provider: TracerProvider, exporter: InMemorySpanExporter
) -> None:
    with provider.get_tracer("test").start_as_current_span("request") as request:
        lease = client.begin("vm", "modify")
        lease.end()
    [span] = finished_spans(exporter, "hold")
    assert span.parent is not None
    assert span.parent.span_id == request.get_span_context().span_id
    assert span.attributes is not None
    assert span.attributes["distjob.vm"] == "vm"
    assert span.attributes["distjob.token"] == lease.token
    assert span.status.is_ok or span.status.is_unset
    assert finished_spans(exporter, "wait") == []


def test_wait_span_links_to_the_blockers_span(
    provider: TracerProvider, exporter: InMemorySpanExporter
) -> None:
    server, events = MemoryServer(), list[Event]()
    hooks = [Spans(provider), events.append]
    with (
        Client(MemoryStore(server), controller="a", hooks=hooks) as a,
        Client(MemoryStore(server), controller="b", hooks=hooks) as b,
        ThreadPoolExecutor(1) as pool,
    ):
        with provider.get_tracer("test").start_as_current_span("request") as request:
            lease = a.begin("vm", "modify", api=traced("attach-disk"))
        waiting = pool.submit(b.begin, "vm", "modify")
        until(lambda: any(isinstance(event, Waiting) for event in events))
        lease.end()
        waiting.result(20).end()
        with a.begin("vm", "modify", api=traced("x")), pytest.raises(JobTimeout):
            b.begin("vm", "modify", wait=0.01)
    granted, timed_out = finished_spans(exporter, "wait")
    [link] = granted.links
    assert link.context.trace_id == request.get_span_context().trace_id
    assert link.context.span_id == request.get_span_context().span_id
    assert granted.attributes is not None
    assert granted.attributes["distjob.outcome"] == "granted"
    assert f"trace={link.context.trace_id:032x}" in str(granted.attributes["distjob.blockers"])
    assert timed_out.status.status_code is trace.StatusCode.ERROR
    assert timed_out.links == ()  # The blocker was begun outside any trace.
    assert len(finished_spans(exporter, "hold")) == 3


def test_lost_lease_fails_the_hold_span_and_failed_renewal_adds_an_event(
    provider: TracerProvider, exporter: InMemorySpanExporter
) -> None:
    server, spans = MemoryServer(), Spans(provider)
    with Client(MemoryStore(server), hooks=[spans]) as client:
        lease = client.begin("vm", "modify")
        spans(RenewalFailed(session="s", error="no route", times=1, seconds=5.0))
        client.evict("vm", [client.status("vm").holders[0].ticket])
        until(lambda: finished_spans(exporter, "hold"))
        assert lease.lost
    [span] = finished_spans(exporter, "hold")
    assert span.status.status_code is trace.StatusCode.ERROR
    assert "by force" in str(span.status.description)
    assert [event.name for event in span.events] == ["distjob.renewal_failed"]


def test_store_failure_is_added_to_the_callers_span(
    provider: TracerProvider, exporter: InMemorySpanExporter
) -> None:
    spans = Spans(provider)
    with provider.get_tracer("test").start_as_current_span("request"):
        spans(StoreFailed(verb="commit", error="cut off", unanswered=True))
    [span] = exporter.get_finished_spans()
    assert [event.name for event in span.events] == ["distjob.store_failed"]


def test_traced_returns_the_label_unchanged_without_a_span() -> None:
    assert traced("attach-disk") == "attach-disk"


def test_traced_label_stays_within_the_length_limit(
    client: Client, provider: TracerProvider
) -> None:
    longest_label = "x" * 255
    client.begin("vm", "modify", api=longest_label).end()
    with provider.get_tracer("test").start_as_current_span("request"):
        client.begin("vm", "modify", api=traced(longest_label)).end()


def test_import_without_opentelemetry_names_the_extra() -> None:
    code = "import sys; sys.modules['opentelemetry'] = None; import distjob.hooks.otel"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False
    )
    assert 'pip install "distjob-vm[otel]"' in result.stderr


def test_span_of_a_permit_names_the_resource_and_no_vm(
    client: Client, exporter: InMemorySpanExporter
) -> None:
    client.acquire("builds", limit=2).end()
    [span] = finished_spans(exporter, "hold")
    assert span.attributes is not None
    assert span.attributes["distjob.resource"] == "builds"
    assert "distjob.vm" not in span.attributes
