"""The cost of a step or a delegated job does not grow with their number, and full jobs fit."""

from __future__ import annotations

import random
import uuid
import zlib
from types import SimpleNamespace

import msgspec
import pytest

from distjob import BadRequest, JobFailed, worker
from distjob.worker import delegation, loop, parts, protocol, results
from distjob.worker.replay import Caller, Replay
from distjob.worker.results import Compressor, Results
from support.wait import until
from support.workers import do, ending, module_for, nothing, step


def calls_to(monkeypatch, module, name):
    """Return a list that gets the arguments of each call of a function."""
    calls, function = [], getattr(module, name)

    def counted(*args, **options):
        calls.append(args)
        return function(*args, **options)

    monkeypatch.setattr(module, name, counted)
    return calls


def random_text(length):
    return random.randbytes(length).hex()[:length]


def guests(number):
    return {str(uuid.uuid4()): None for _ in range(number)}


def delegating(vms):
    async def handler(job):
        await do(module_for(job).delegate(job, "start", vms))

    return handler


# -- steps -------------------------------------------------------------------------------------


def test_result_is_compressed_and_measured_only_once(jobs, start, monkeypatch):
    compressed = []

    class Stream:
        def __init__(self, stream=None):
            self.stream = stream or zlib.compressobj()
            self.flush = self.stream.flush

        def copy(self):
            return Stream(self.stream.copy())

        def compress(self, text):
            compressed.append(len(text))
            return self.stream.compress(text)

    def compress(text):
        return (stream := Stream()).compress(text) + stream.flush()

    async def handler(job):
        for number in range(50):
            await step(job, f"copy {number}", random_text, 3900)

    monkeypatch.setattr(results, "zlib", SimpleNamespace(compress=compress, compressobj=Stream))
    measured = calls_to(monkeypatch, results, "size_of")
    start({"backup": handler})
    assert ending(jobs, "vm", worker.accept(jobs, "vm", "backup"))[0] == "done"
    assert sum(compressed) < 1.5 * 50 * 3900
    assert len(measured) == 50


def test_each_version_of_the_results_can_be_decoded():
    stored, compressor = Results(), Compressor()
    for number in range(30):
        stored.ended[f"copy {number}"], stored.latest = f'"{random_text(5000)}"', [str(number)]
        if number == 20:  # the text no longer begins as the last one did
            del stored.ended["copy 3"]
        more = msgspec.Raw(msgspec.json.encode({"steps": stored.encode(compressor)}))
        assert results.decode(more) == stored


def test_results_of_earlier_attempts_count_towards_the_limit():
    replay = Replay(msgspec.Raw(b"{}"), "")
    replay.stored = Results({"é": "1234"})
    replay.note_result("b", "12")
    assert replay.room("c") == results.MAX_STORED - (2 + 4) - (1 + 2) - 1


def test_replay_of_a_rollback_does_not_compare_each_step_with_all_others(monkeypatch):
    work = [f"change {number}" for number in range(30)]
    names = [*work, *(f"undo {name}" for name in work)]
    replay = Replay(msgspec.Raw(b"{}"), names[-1])
    replay.stored = Results(dict.fromkeys(names, "null"), latest=names[-1:])
    comparisons = calls_to(monkeypatch, Replay, "_compare_order")
    for name in names:
        replay.reach(name, Caller(None, is_handler=True, is_marked=name.startswith("undo")))
    assert (replay.refusal, comparisons) == (None, [])


# -- delegated jobs ----------------------------------------------------------------------------


def test_parent_is_not_parsed_for_each_delegated_job(jobs, start, monkeypatch):
    parsed, real = [], delegation._accepted
    monkeypatch.setattr(
        delegation, "_accepted", lambda held: parsed.append(held.key.name) or real(held)
    )
    saves = calls_to(monkeypatch, delegation.Delegation, "_save")
    start({"backup": delegating(guests(20)), "start": nothing})
    assert ending(jobs, "host", worker.accept(jobs, "host", "backup"))[0] == "done"
    assert parsed.count("host") < 2 * len(saves) + 5


def test_huge_call_is_refused_soon_and_names_the_limit(jobs, start, monkeypatch):
    monkeypatch.setattr(delegation, "MAX_STORED", 7000)
    ticket = worker.accept(jobs, "host", "backup")
    validated = calls_to(monkeypatch, protocol, "request_for")
    start({"backup": delegating(guests(5000))}, attempts=1)
    state, error, reason = ending(jobs, "host", ticket)
    assert (state, error) == ("failed", BadRequest.__name__)
    assert "5,000 VMs and their labels exceed the 7,000 bytes" in reason
    assert len(validated) <= 256
    assert jobs.list() == []


@pytest.mark.parametrize(("number", "error"), [(25, "JobFailed"), (80, "BadRequest")])
def test_tickets_and_errors_stay_within_the_limit(jobs, start, monkeypatch, number, error):
    async def fail(_job):
        raise JobFailed(f"full: {random_text(200)}")

    def update(*args, **fields):
        sizes.append(len(fields.get("delegated", "")))
        return real(*args, **fields)

    sizes, real, vms = [0], protocol.update, guests(number)
    monkeypatch.setattr(protocol, "update", update)
    monkeypatch.setattr(delegation, "MAX_STORED", 3000)
    start({"backup": delegating(vms), "start": fail}, attempts=1)
    found = ending(jobs, "host", worker.accept(jobs, "host", "backup"))
    assert found[:2] == ("failed", error)
    assert max(sizes) <= 3000
    if error == "JobFailed":
        assert found[2].count("(failed: full: ") == parts.MAX_NAMED_PARTS


def test_stored_call_is_continued_even_if_a_new_one_would_be_too_large(jobs, start, monkeypatch):
    vms = guests(3)
    ticket = worker.accept(jobs, "host", "backup")
    first = start({"backup": delegating(vms)})
    until(lambda: all(jobs.status(vm).long for vm in vms))
    first.stop()
    monkeypatch.setattr(delegation, "TICKET_SIZE", delegation.MAX_STORED)
    start({"backup": delegating(vms), "start": nothing})
    assert ending(jobs, "host", ticket)[0] == "done"


# -- waiting jobs ------------------------------------------------------------------------------


def test_worker_does_not_look_through_all_waiting_jobs_for_each_one(jobs, start, monkeypatch):
    looks = []

    class Candidate(loop._Candidate):
        def __getattribute__(self, name):
            looks.append(name)
            return super().__getattribute__(name)

    monkeypatch.setattr(loop, "_Candidate", Candidate)
    monkeypatch.setattr(loop, "SCAN_INTERVAL", 1000.0)
    monkeypatch.setattr(loop, "MAX_SCAN_INTERVAL", 1000.0)
    tickets = {vm: worker.accept(jobs, vm, "backup") for vm in guests(50)}
    start({"backup": nothing}, concurrency=1)
    assert {ending(jobs, vm, ticket)[0] for vm, ticket in tickets.items()} == {"done"}
    assert len(looks) < 5 * len(tickets)


def test_jobs_that_wait_for_the_same_permits_share_one_check(jobs, start, monkeypatch):
    async def handler(job):
        await do(job.add_limits({"pool": 1}, wait=3600))

    def has_deferred_all():
        statuses = [vm.long for vm in jobs.list()]
        return all(job.accepted.waits_for for job in statuses)

    with jobs.acquire("pool"):
        for vm in guests(30):
            worker.accept(jobs, vm, "backup")
        start({"backup": handler}, concurrency=1)
        until(has_deferred_all)
        passes = calls_to(monkeypatch, loop.Worker, "_start_jobs")
        checks = calls_to(monkeypatch, loop.Scan, "are_free")
        until(lambda: len(passes) >= 10)
        assert len(checks) <= 3 * len(passes)
