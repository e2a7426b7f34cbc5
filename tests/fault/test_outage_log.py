"""The log of a client on the real stores, in both APIs.

A normal day has no warning, except for an abort request, and no line about a loss. An outage has
one line at its start and one at its end, however many calls retry. No time is negative.
`tests/unit/hooks/test_outage_warnings.py` tests the reminders between the two.
"""

from __future__ import annotations

import logging
import random
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from distjob.config import load, open_backend
from distjob.errors import BackendUnavailable, DistjobError, JobTimeout
from distjob.hooks import AbortRequested, RenewalFailed, Renewed, SessionLost, SessionOpened
from distjob.hooks.logs import LogHook
from distjob.testing.tcp_proxy import Proxy
from support.outages import VARIANTS, RealStore, outage_lines
from support.sessions import renew_now
from support.wait import until

LONG_TTL = 20.0


def visible(records):
    """Return the records that a program at INFO prints."""
    return [record for record in records if record.levelno >= logging.INFO]


@pytest.mark.parametrize("variant", VARIANTS)
def test_normal_day_logs_no_loss_and_warns_only_of_the_abort(variant, request, records):
    real, events = RealStore(variant, request, timeout=2.0), []
    with (
        real.open.client(controller="a", ttl=LONG_TTL, hooks=[LogHook(), events.append]) as a,
        real.open.client(controller="b", ttl=LONG_TTL, hooks=[LogHook()]) as b,
        ThreadPoolExecutor(1) as pool,
    ):
        with a.begin("vm", "modify", wait=60):
            with pytest.raises(JobTimeout):
                b.begin("vm", "modify", wait=0.05)
            waiter = pool.submit(lambda: b.begin("vm", "modify").end())
            until(lambda: a.status("vm").waiters)
        waiter.result()
        with a.begin_async("vm", "backup") as backup:
            backup.nested().end()
            b.abort("vm")
            until(lambda: any(isinstance(event, AbortRequested) for event in events))

    # The backends' own loggers may warn of the test server's configuration.
    lines = [record for record in visible(records) if record.name == "distjob"]
    assert [line.event for line in lines if line.levelno > logging.INFO] == ["AbortRequested"]
    assert not [line for line in lines if re.search("lost|fail", line.getMessage())]
    assert sum(line.getMessage().endswith("was closed") for line in lines) == 2
    assert (type(events[-1]), events[-1].how) == (SessionLost, "closed")


@pytest.mark.parametrize("variant", ["redis", "redis+asyncio"])
def test_client_without_hooks_warns_when_an_outage_starts_and_ends(variant, request, records):
    real = RealStore(variant, request, timeout=1.0)
    with real.open.client(ttl=LONG_TTL) as jobs:
        with real.outage():
            renew_now(jobs)
            until(lambda: outage_lines(records))
        until(lambda: "end" in outage_lines(records))
    lines = [record for record in visible(records) if record.name == "distjob"]
    assert outage_lines(lines)[:2] == ["start", "end"]
    assert {line.levelno for line in lines} == {logging.WARNING}


def test_etcd_members_that_are_all_down_do_not_log_every_switch(etcd_server, records):
    with ExitStack() as proxies:
        address = etcd_server.host, etcd_server.port
        members = [proxies.enter_context(Proxy(address)) for _ in range(2)]
        endpoints = [f"http://{member.address}" for member in members]
        with closing(
            open_backend(load({"etcd": {"endpoints": endpoints}, "disposable": True}))
        ) as store:
            proxies.close()
            for _ in range(3):
                with pytest.raises(BackendUnavailable):
                    store.read("vm")
    switches = [record for record in records if "switching to" in record.getMessage()]
    assert len(visible(switches)) == 1 < len(switches)


def generate_outages():
    """Yield every store and API with every kind of outage, and a random load."""
    for variant in VARIANTS:
        for restart in (False,) if "sqlite" in variant else (False, True):
            for loses_session in (False, True):
                name = f"{variant}-{'restart' if restart else 'freeze'}"
                name += "-lost" if loses_session else "-kept"
                rng = random.Random(name)
                options = rng.choice([0, 1, 30]), rng.random() < 0.5
                marks = [pytest.mark.third_tier] if restart or loses_session else []
                yield pytest.param(variant, restart, loses_session, *options, id=name, marks=marks)


@pytest.mark.parametrize(
    ("variant", "restart", "loses_session", "calls", "has_hook"), list(generate_outages())
)
def test_outage_logs_one_start_and_one_end(
    variant, restart, loses_session, calls, has_hook, request, records
):
    real, events = RealStore(variant, request, timeout=1.0), []
    hooks = [LogHook(), events.append] if has_hook else [events.append]

    def count(kind):
        return sum(isinstance(event, kind) for event in list(events))

    def begin(vm):
        with suppress(DistjobError):
            jobs.begin(vm, "modify", wait=1).end()

    def has_failed_to_open_twice():
        return sum(getattr(event, "verb", "") == "open_session" for event in list(events)) >= 2

    with (
        real.open.client(ttl=4.0 if loses_session else LONG_TTL, hooks=hooks) as jobs,
        ThreadPoolExecutor(30) as pool,
    ):
        lease = jobs.begin("vm-0", "modify", wait=60)
        records.clear()  # a renewal can already fail while the server is being stopped
        with real.outage(restart=restart):
            events.clear()
            results = pool.map(begin, [f"vm-{number}" for number in range(calls)])  # one waits
            renew_now(jobs)
            until(has_failed_to_open_twice if loses_session else lambda: count(RenewalFailed) >= 2)
            assert outage_lines(records) == ["start"]
            events.clear()
        until(lambda: count(Renewed | SessionOpened))
        list(results)
        with suppress(DistjobError):
            lease.end()

    # A server that has just returned can fail again, which is another outage.
    lines = outage_lines(records)
    assert lines[:2] == ["start", "end"]
    assert len(lines) <= 2 + 2 * count(RenewalFailed)
    assert not [line for line in visible(records) if re.search(r" -[\d.]+ s", line.getMessage())]
    # A line about one job or one session is not a repetition.
    subject_fields = ("vm", "how", "ttl")
    repeats = Counter(
        line.msg
        for line in visible(records)
        if not any(hasattr(line, key) for key in subject_fields)
    )
    assert max(repeats.values()) <= max(2, lines.count("start")), repeats
