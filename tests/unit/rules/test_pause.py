"""The marks on a value, and the campaign's check for overlapping leases."""

from __future__ import annotations

import msgspec
import pytest

from distjob import AsyncJob, Client, Job, OnOwnerLoss
from distjob.store import Marked
from distjob.testing.campaign.overlap import overlaps
from distjob.testing.memory import MemoryServer, MemoryStore


class Recording(MemoryStore):
    def __init__(self, *, pauses):
        super().__init__(MemoryServer())
        self.guarantees = msgspec.structs.replace(self.guarantees, pauses=pauses)
        self.values = []

    def commit(self, vm, expected, value, author, wake):
        self.values.append(value)
        return super().commit(vm, expected, value, author, wake)

    def marks(self):
        values, self.values = self.values, []
        return [(one.exclusive, one.replicated) for one in values if isinstance(one, Marked)]


def test_a_store_that_does_not_pause_gets_plain_bytes():
    store = Recording(pauses=False)
    with Client(store) as jobs:
        jobs.begin_async("vm", AsyncJob.BACKUP, on_owner_loss=OnOwnerLoss.ORPHAN).detach()
    assert {type(value) for value in store.values} == {bytes}


def test_only_grants_are_exclusive_and_only_lasting_changes_are_replicated():
    plain, exclusive, replicated = (False, False), (True, False), (False, True)
    store = Recording(pauses=True)
    with Client(store) as jobs:
        backup = jobs.begin_async("vm", AsyncJob.BACKUP, on_owner_loss=OnOwnerLoss.ORPHAN)
        assert store.marks() == [exclusive, replicated]
        backup.set_phase("copy")
        backup.allow(Job.QUERY, Job.ABORT, Job.MODIFY)
        assert store.marks() == [plain, plain]
        backup.nested().end()
        assert store.marks() == [exclusive, plain]
        backup.allow(Job.QUERY)
        backup.detach()
        assert store.marks() == [replicated, replicated]
        jobs.adopt("vm", AsyncJob.BACKUP).end()
        assert store.marks() == [exclusive]


def lease(who, token, granted, checked):
    about = {"vm": "vm", "who": who, "slots": ["sync"]}
    return [
        {**about, "what": "begin", "at": granted - 1, "result": {"at": granted, "token": token}},
        {**about, "what": "holds", "at": checked, "of": token, "result": {"at": checked + 1}},
    ]


@pytest.mark.parametrize(
    ("second_granted", "evicted", "expected"), [(4, 0, 1), (6, 0, 0), (4, 1, 0), (4, 9, 1)]
)
def test_leases_overlap_unless_one_was_evicted(second_granted, evicted, expected):
    eviction = {"vm": "vm", "who": "c", "what": "evict", "at": 3}
    eviction["result"] = {"at": 3.5, "took": [("sync", evicted, "modify")]}
    calls = [*lease("a", 1, 2, 5), *lease("b", 2, second_granted, 8), eviction]
    assert len(list(overlaps(calls))) == expected
