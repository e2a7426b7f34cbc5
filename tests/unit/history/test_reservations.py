"""The entry of a reservation, which every client writes, with or without the history setting."""

from __future__ import annotations

from itertools import permutations

import pytest
from msgspec.structs import replace

from distjob import Client, HistoryEntry, Outcome, RecordError, StepRefused, worker
from distjob._util import clock
from distjob._util.keys import HISTORIES
from distjob.config import HistorySettings
from distjob.history import codec as history_codec
from distjob.history.rules import merge
from distjob.testing.memory import MemoryStore
from support.old_layout import WithoutRanges
from support.wait import until

DAY = 86_400.0


def run_operation(jobs, operation="resize-17"):
    ticket = jobs.reserve("vm", "maintenance", operation=operation)
    jobs.begin_step("vm", operation=operation, step=1).end()
    jobs.end_reservation("vm", operation=operation, last_step=1)
    return ticket


def stored_histories(server):
    in_range = dict(server.list_range("histories", "", 1000).entries)
    by_reserved_name = {HISTORIES.name_of(key): stored for key, stored in server.scan()}
    found = in_range | by_reserved_name
    return {vm: history_codec.decode(vm, stored.value) for vm, stored in found.items() if vm}


@pytest.mark.parametrize("wrap", [WithoutRanges, lambda store: store], ids=["names", "ranges"])
def test_sweep_removes_the_entry_after_30_days_without_the_setting(server, monkeypatch, wrap):
    with Client(wrap(MemoryStore(server))) as jobs:
        run_operation(jobs)
    wall, monotonic = clock.wall, clock.monotonic
    for days, vms in (29, ["vm"]), (31, []):
        monkeypatch.setattr(clock, "wall", lambda days=days: wall() + days * DAY)
        monkeypatch.setattr(clock, "monotonic", lambda days=days: monotonic() + days * DAY)
        with Client(wrap(MemoryStore(server))) as jobs:
            jobs.sweep()
        assert list(stored_histories(server)) == vms


def test_client_without_the_setting_keeps_the_limits_of_the_history(server):
    with Client(MemoryStore(server), history=HistorySettings(keep=5, max_age=90 * DAY)) as jobs:
        jobs.begin("vm", "modify").end()
    with Client(MemoryStore(server)) as jobs:
        run_operation(jobs)
    history = stored_histories(server)["vm"]
    assert (history.keep, history.max_age, len(history.entries)) == (5, 90 * DAY, 2)


def test_operations_are_remembered_beyond_the_default_number_of_entries(server):
    with Client(MemoryStore(server)) as jobs:
        for number in range(HistorySettings().keep + 20):
            run_operation(jobs, f"resize-{number}")
        with pytest.raises(StepRefused, match="has already finished"):
            jobs.reserve("vm", "maintenance", operation="resize-0")


def test_plain_job_sends_the_same_requests_after_a_reservation(server):
    class Counting(MemoryStore):
        def __getattribute__(self, name):
            if name.startswith(("read", "commit")):
                requests.append(name)
            return super().__getattribute__(name)

    def requests_of_a_job():
        jobs.begin("vm", "modify").end()  # afterwards, the client knows the VM's record
        requests.clear()
        jobs.begin("vm", "modify").end()
        return list(requests)

    requests = []
    with Client(Counting(server)) as jobs:
        before = requests_of_a_job()
        run_operation(jobs)
        assert requests_of_a_job() == before != []


def test_client_without_the_setting_stores_one_entry_for_each_accepted_or_reserved_job(server):
    with Client(MemoryStore(server)) as jobs:
        reservation = run_operation(jobs)
        accepted = worker.accept(jobs, "vm", "backup")
        jobs.discard("vm")
    stored = stored_histories(server)["vm"].entries
    assert {entry.ticket for entry in stored} == {reservation, accepted}


class SmallValues(MemoryStore):
    """Declares a limit for the size of a value that no history meets."""

    def __init__(self, server):
        super().__init__(server)
        self.guarantees = replace(self.guarantees, largest_value=300)


class RefusesHistories(MemoryStore):
    """Refuses a value that is below its declared limit, as a server with a lowered limit does."""

    def commit_range(self, *arguments):
        raise RecordError("the value is too large", too_large=True)


@pytest.mark.parametrize("history", [False, True])
@pytest.mark.parametrize("store", [SmallValues, RefusesHistories])
def test_store_without_room_for_the_entry_runs_operations_with_one_warning(
    server, caplog, store, history
):
    with Client(store(server), history=history) as jobs:
        for operation in "resize-17", "resize-18":
            run_operation(jobs, operation)
        assert jobs.status("vm").idle
        until(lambda: caplog.messages)
    [warning] = [message for message in caplog.messages if "operation" in message]
    assert "operation 'resize-17' was not recorded: the history is too large" in warning


def test_end_with_the_highest_step_counts_whatever_its_time_and_position():
    def end(reason, at):
        return HistoryEntry(
            ticket="op-1",
            job="async maintenance",
            slots=(),
            api="resize",
            controller="engine",
            host="host-1",
            pid=1,
            requested=1.0,
            ended=at,
            outcome=Outcome.ENDED,
            reason=reason,
        )

    last = end("the end after step 10", 3.0)
    reports = [
        end("the VM had not been reserved", 1.0),
        end("the end after step 0", 2.0),
        end("the end after step 9", 4.0),  # from a host whose clock is ahead
        last,
    ]
    for order in permutations(reports):
        assert merge(order) == [last]
