"""Tests of the Prometheus metrics after a workload, on the memory store and on Redis.

``samples(name, **labels)`` returns the value of the metric ``distjob_<name>``, or None if that
series does not exist. The label ``how`` is the cause of a loss or an eviction.
"""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from prometheus_client import generate_latest

from distjob import JobTimeout, LeaseLost, QueueFull
from support.fixtures.telemetry import Samples
from support.leases import keep
from support.sessions import renew_now
from support.wait import until

TIMEOUT = 20.0
STORES = ["memory", "memory+asyncio", "redis", "redis+asyncio"]


@pytest.mark.parametrize("open_store", STORES, indirect=True)
def test_metrics_count_every_outcome_of_a_job(
    open_store: Any, clients: Any, samples: Samples, pool: ThreadPoolExecutor
) -> None:
    other = clients("other")
    measured = clients("mine", max_queued=2, hooks=[samples.metrics])

    with measured.begin("vm", "modify"):  # granted at once
        assert samples("held", type="modify") == 1
    assert samples("held", type="modify") == 0
    assert samples("wait_seconds_count", type="modify", outcome="granted") == 1
    assert samples("hold_seconds_count", type="modify") == 1
    assert samples("lost_total", type="modify", how="session") == 0

    lease = other.begin("vm", "modify")  # granted after a wait
    call = pool.submit(measured.begin, "vm", "query")
    until(lambda: samples("waiting", type="query") == 1)
    assert samples("queue_depth_sum", type="query") == 1
    with pytest.raises(QueueFull):
        measured.begin("vm", "suspend")
    assert samples("refused_total", type="suspend") == 1
    # Exported as 0, because a PromQL sum of refusals and timeouts needs both series.
    assert samples("timed_out_total", type="suspend") == 0
    lease.end()
    call.result(TIMEOUT).end()
    assert samples("waiting", type="query") == 0
    assert samples("wait_seconds_count", type="query", outcome="granted") == 1

    with other.begin("vm", "modify"), pytest.raises(JobTimeout):  # timed out
        measured.begin("vm", "query", wait=0.05)
    assert samples("timed_out_total", type="query") == 1
    assert samples("wait_seconds_count", type="query", outcome="timed out") == 1
    assert samples("waiting", type="query") == 0

    lease = measured.begin("vm", "modify")  # evicted by another client
    other.evict("vm", [job.ticket for job in other.status("vm").holders])
    until(lambda: samples("lost_total", type="modify", how="force") == 1)
    with pytest.raises(LeaseLost):
        lease.end()
    keep(other.begin("vm", "suspend"))  # evicted by the measured client
    measured.evict("vm", [job.ticket for job in measured.status("vm").holders])
    assert samples("evicted_total", type="suspend", how="force") == 1

    renew_now(measured)
    until(lambda: (samples("keep_alive_late_ratio_count") or 0) >= 1)

    lease = measured.begin("vm", "modify")  # lost with its session
    session = other.status("vm").holders[0].session
    store = open_store()
    store.close_session(session)
    store.close()
    until(lambda: samples("lost_total", type="modify", how="session") == 1)
    with pytest.raises(LeaseLost):
        lease.end()

    keep(measured.begin("vm", "modify"))
    keep(other.begin("waited for", "modify"))
    call = pool.submit(measured.begin, "waited for", "modify", wait=TIMEOUT)
    until(lambda: samples("waiting", type="modify") == 1)
    measured.close()  # cancels the waiting request and loses the held lease
    assert call.exception(TIMEOUT) is not None
    assert samples("lost_total", type="modify", how="closed") == 1
    assert samples("wait_seconds_count", type="modify", outcome="gave up") == 1
    assert samples("held", type="modify") == samples("waiting", type="modify") == 0
    # No metric has a label for the VM, whose values would be unbounded.
    assert b'vm="' not in generate_latest(samples.registry)


@pytest.mark.parametrize("open_store", ["memory", "redis"], indirect=True)
def test_evictions_of_expired_sessions_are_counted(
    open_store: Any, clients: Any, samples: Samples
) -> None:
    expired, measured = clients("dead"), clients("mine", hooks=[samples.metrics])
    keep(expired.begin("vm", "modify"))
    keep(expired.begin_async("other", "backup", on_owner_loss="orphan"))
    store = open_store()
    store.close_session(measured.status("vm").holders[0].session)
    store.close()
    # The series starts at 0, so that its first increase is visible.
    assert samples("evicted_total", type="async backup", how="orphaned") == 0
    measured.begin("vm", "query").end()
    measured.begin("other", "query").end()
    assert samples("evicted_total", type="modify", how="ended") == 1
    measured.discard("other")
    assert samples("evicted_total", type="async backup", how="orphaned") == 1
    assert samples("evicted_total", type="async backup", how="force") == 1


@pytest.mark.parametrize("open_store", ["memory", "redis"], indirect=True)
def test_keyboard_interrupt_while_waiting_is_counted_as_gave_up(
    clients: Any, samples: Samples, pool: ThreadPoolExecutor
) -> None:
    other, measured = clients("other"), clients("mine", hooks=[samples.metrics])
    test_thread = threading.get_ident()

    def send_sigint() -> None:
        until(lambda: samples("waiting", type="query") == 1)
        signal.pthread_kill(test_thread, signal.SIGINT)

    with other.begin("vm", "modify"):
        sender = pool.submit(send_sigint)
        with pytest.raises(KeyboardInterrupt):
            measured.begin("vm", "query", wait=TIMEOUT)
        sender.result(TIMEOUT)
        assert samples("waiting", type="query") == 0
        assert samples("wait_seconds_count", type="query", outcome="gave up") == 1
        assert other.status("vm").waiters == ()
