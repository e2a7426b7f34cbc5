"""The work of a command grows no faster than the number of jobs that it shows or removes."""

from __future__ import annotations

import json
import uuid
from itertools import count

import msgspec
import pytest

from distjob import Client, Job
from distjob.history.display import for_display
from distjob.history.rules import History, Outcome, accepted_entry, entry_of
from distjob.limits.announcements import ANNOUNCEMENT, Announcements, Target
from distjob.limits.kind import RESOURCE
from distjob.limits.rules import Permit, ResourceRecord, Terms, encode_terms
from distjob.rules.jobs import AsyncJob
from distjob.rules.keys import Key
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Holder, Left, Owner, Ticket
from distjob.rules.vm import VM
from distjob.serve.status_json import MAX_BLOCKERS
from support.cli import invoke
from support.growth import assert_linear

GUEST = str(uuid.UUID(int=1))
OWNER = Owner("ctl-a", "host-a", 7)


class Records:
    """Writes records directly, with the tickets of one live session."""

    def __init__(self, client):
        self._store = client._store
        self._session = self._store.open_session(600.0, "ctl-a")
        self._numbers = count(1)

    def ticket(self, **fields):
        session, number = self._session, next(self._numbers)
        identity = {"id": f"{session}.{number}", "session": session, "owner": OWNER, "asked": 1.0}
        return Ticket("work", Job.MODIFY, **identity, **fields)

    def put(self, kind, name, record):
        key = Key(kind, name).stored
        version = self._store.read(key).version
        assert self._store.commit(key, version, kind.encode(record), self._session, ())

    def vm(self, waiters):
        queue = tuple(self.ticket() for _ in range(waiters))
        self.put(VM, GUEST, JobRecord(Holder(self.ticket(), 1.0), queue=queue))

    def resource(self, holders, waiters):
        more = encode_terms(Terms(shared=True, limit=holders), {})
        permits = tuple(Permit(self.ticket(more=more), 1.0) for _ in range(holders))
        queue = tuple(self.ticket(more=more) for _ in range(waiters))
        self.put(RESOURCE, "pool", ResourceRecord(permits, queue=queue))
        return queue


@pytest.fixture
def records(client, config, monkeypatch):
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    return Records(client)


def command(*words, exit_code=0):
    def run():
        result = invoke(*words)
        assert result.exit_code == exit_code, result.output

    return run


def test_status_searches_the_jobs_for_the_guests_name_once(records):
    def prepare(size):
        records.vm(size)
        return command("status", GUEST)

    assert_linear(prepare, "distjob.placement.names")


def test_evict_all_is_linear_in_the_waiters(records):
    def prepare(size):
        records.vm(size)
        return command("evict", GUEST, "--all", "--yes")

    assert_linear(prepare, "distjob.cli.evict")


def test_evict_that_misses_all_jobs_is_linear_in_them(records, monkeypatch):
    def prepare(size):
        records.resource(size, size)
        return command("evict", "--resource", "pool", "--all", "--yes", exit_code=1)

    monkeypatch.setattr(Client, "evict_resource", lambda *_, **__: [])
    assert_linear(prepare, "distjob.cli.evict")


def test_positions_of_vms_that_wait_for_one_resource_are_found_in_one_pass(records, client):
    def prepare(size):
        for number, waiter in enumerate(records.resource(1, size)):
            target = msgspec.Raw(msgspec.json.encode(Target("pool", waiter.id)))
            announced = Announcements(queue=(records.ticket(more=target),))
            records.put(ANNOUNCEMENT, f"vm-{number:03}", announced)
        return client.list

    assert_linear(prepare, "distjob.limits.status")
    positions = [status.waiters[0].position for status in client.list()]
    assert positions == list(range(1, len(positions) + 1))


def test_json_lists_only_the_oldest_holders_for_each_waiter_of_a_resource(records):
    records.resource(MAX_BLOCKERS + 1, 2)
    [resource] = json.loads(invoke("ls", "--json").stdout)["resources"]
    *oldest, _ = (holder["ticket"] for holder in resource["holders"])
    assert [waiter["waits_for"] for waiter in resource["waiters"]] == [oldest, oldest]


def discarded_job(number):
    """Return the entries of the last owner of an accepted job, and of the job."""
    start = 10.0 * (number + 1)
    identity = {"id": f"session.{number}", "session": "session", "owner": OWNER, "asked": start}
    ticket = Ticket("work", Job.ASYNC, kind=AsyncJob.BACKUP, **identity)
    end = {"by": OWNER, "left": Left.DETACHED, "ended": start + 1}
    return [
        entry_of(ticket, Outcome.DISCARDED, granted=start, **end),
        accepted_entry(ticket, f"job-{number}", start, Outcome.DISCARDED, **end),
    ]


def test_history_finds_the_job_of_each_last_owner_without_trying_all():
    def prepare(size):
        entries = tuple(entry for number in range(size) for entry in discarded_job(number))
        return lambda: for_display(History(vm="vm", entries=entries))

    assert_linear(prepare, "distjob.history.display")


def test_history_keeps_the_removal_of_an_owner_whose_job_has_no_entry():
    first, second, third = map(discarded_job, range(3))
    shown = for_display(History(vm="vm", entries=(first[0], *second, third[0]))).entries
    assert [entry.outcome for entry in shown] == ["discarded", "detached", "discarded", "discarded"]
