"""The history keeps the outcomes and keys of accepted jobs until they are too old."""

from __future__ import annotations

import random
from math import inf
from uuid import UUID

import pytest
from msgspec.structs import replace

import distjob
from distjob import worker
from distjob.history import codec
from distjob.history.codec import Stamp, StoredHistory
from distjob.history.rules import END_AFTER, HistoryEntry, Outcome, is_accepted
from distjob.reservations import Operation
from distjob.rules.jobs import Slot
from distjob.worker import protocol
from distjob.worker.rules import ticket_for

NOW, MAX_AGE = 1.8e9, 1e7
TEXT = ('磁盘: \u0646\u200c\u0634\n\t\0\u2028\U0001f4be"\\ ' * 100)[:1000]


def at(wall):
    return Stamp("host", wall, wall, wall)


def outcomes(count, characters=0):
    rng = random.Random(count)
    return [
        HistoryEntry(
            ticket=ticket_for(str(number), b"%d" % number),
            job="async backup",
            slots=(Slot.ASYNC,),
            api="backup",
            controller="ctl",
            host="host",
            pid=rng.randrange(4),
            requested=round(NOW + 300 * number - 99 * rng.random(), 3),
            ended=round(NOW + 300 * number + rng.random(), 3),
            outcome=Outcome.FAILED,
            reason="".join(chr(rng.randrange(0x4E00, 0x9FFF)) for _ in range(characters)),
        )
        for number in range(count)
    ]


@pytest.fixture
def settings(fresh_namespace):
    return {"backend": "memory", "memory": {"name": fresh_namespace}, "history": {"keep": 2}}


@pytest.mark.second_tier
def test_history_has_room_for_4000_reservations_whose_ids_are_uuids():
    rng, kept = random.Random(0), []
    for entry in outcomes(4000):
        operation = Operation("vm", str(UUID(int=rng.getrandbits(128), version=4)))
        end = {"outcome": Outcome.ENDED, "reason": f"{END_AFTER}3", "granted": entry.requested}
        kept.append(replace(entry, ticket=operation.ticket, job_name=operation.id, **end))
    value = codec.encode(StoredHistory(200, MAX_AGE, kept), at(NOW), inf)
    assert len(codec.decode("vm", value).entries) == len(kept)


@pytest.mark.parametrize(("count", "characters"), [(5000, 0), (80, 1000)])
@pytest.mark.second_tier
def test_size_limit_removes_other_entries_first(count, characters):
    kept = outcomes(count, characters)
    others = [replace(entry, ticket=f"{entry.ticket}.1") for entry in outcomes(200, 1000)]
    value = codec.encode(StoredHistory(200, MAX_AGE, kept + others), at(NOW), inf)
    assert len(value) <= codec.MAX_BYTES
    assert list(filter(is_accepted, codec.decode("vm", value).entries)) == kept


def test_outcomes_that_alone_are_too_large_lose_the_oldest():
    entries = outcomes(100)
    stored = codec.decode("vm", codec.encode(StoredHistory(1, MAX_AGE, entries), at(NOW), 2000))
    count = len(stored.entries)
    assert (stored.entries, stored.removed_until) == (entries[-count:], entries[-count - 1].ended)


def test_sweep_removes_only_outcomes_that_are_too_old():
    entries = outcomes(10)
    value = codec.encode(StoredHistory(1, MAX_AGE, entries), at(NOW), inf)
    stored = codec.decode("vm", codec.expire(value, at(NOW + MAX_AGE + 2), inf))
    assert (stored.keep, stored.entries) == (1, entries[1:])


def test_other_jobs_displace_no_outcome_and_no_key(settings):
    with distjob.connect(settings) as jobs:
        tickets = {}
        for key in "abcde":
            tickets[key] = worker.accept(jobs, "vm", "backup", key=key)
            jobs.discard("vm")
        for _ in range(10):
            jobs.begin("vm", "query").end()
    with distjob.connect(settings) as jobs:
        for key, ticket in tickets.items():
            assert worker.accept(jobs, "vm", "backup", key=key) == ticket
            assert worker.outcome(jobs, "vm", ticket).state == "aborted"
        assert len(jobs.history("vm").entries) == len(tickets) + 2


def test_outcome_of_a_job_that_no_worker_has_ended_is_kept(settings):
    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        jobs.adopt("vm", "backup").end()
        for _ in range(10):
            jobs.begin("vm", "query").end()
    with distjob.connect(settings) as jobs:
        for _ in range(10):
            jobs.begin_async("vm", "save").end()
    with distjob.connect(settings) as jobs:
        assert worker.outcome(jobs, "vm", ticket).state == "done"
        assert len(jobs.history("vm").entries) == 3 + 2


@pytest.mark.parametrize("given_up", [False, True])
def test_error_reaches_the_outcome_intact(settings, given_up):
    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        lease = jobs.adopt("vm", "backup")
        run, state, held = lease._runner.run, lease._runner.state, lease._held
        if given_up:
            accepted = replace(lease.accepted, error=f"错误: {TEXT}", given_up=True)
            run(protocol.update(state, held, accepted))
            lease.detach()
            jobs.discard("vm")
        else:
            fields = {"error": "错误", "reason": TEXT}
            run(protocol.write_outcome(state, held, 0.0, Outcome.FAILED, fields))
            lease.end()
    with distjob.connect(settings) as jobs:
        found = worker.outcome(jobs, "vm", ticket)
    assert (found.state, found.error, found.reason) == ("failed", "错误", TEXT)
