"""Labels on jobs, in both APIs and on every store."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from distjob import BadRequest
from support.wait import until


def test_holders_and_waiters_show_their_own_labels(clients):
    first, second = clients("first"), clients("second")
    with ThreadPoolExecutor() as pool:
        with (
            first.begin("vm", "modify", labels={"name": 'w"é\\b'}),
            first.begin_agent("vm", "query", labels={"name": "agent"}),
        ):
            waiting = pool.submit(second.begin, "vm", "modify", labels={"a": ""}, wait=60)
            until(lambda: first.status("vm").waiters, 60)
            status = first.status("vm")
        with waiting.result(60) as lease:
            assert lease.labels == {"a": ""}
    labels = [job.labels for job in (*status.holders, *status.waiters)]
    assert labels == [{"name": 'w"é\\b'}, {"name": "agent"}, {"a": ""}]
    # A status with labels is hashable, and equal to its unpickled copy.
    assert len({status, pickle.loads(pickle.dumps(status))}) == 1
    assert msgspec.to_builtins(status)["waiters"][0]["labels"] == {"a": ""}
    with pytest.raises(TypeError, match="read-only"):
        status.holders[0].labels["name"] = "other"


def test_replaced_labels_survive_adoption(clients):
    first, second = clients("first"), clients("second")
    lease = first.begin_async("vm", "migration out", labels={"source": "a", "old": "x"})
    lease.set_labels({"source": "a", "target": "b"})
    assert lease.labels == {"source": "a", "target": "b"}
    lease.detach()
    with second.adopt("vm", "migration out") as adopted:
        assert adopted.labels == first.status("vm").long.labels == {"source": "a", "target": "b"}


def test_invalid_labels_are_refused(clients):
    client = clients("first")
    for labels, message in (
        (["name"], "must be a dict"),
        ({str(number): "" for number in range(17)}, "at most 16 labels, got 17"),
        ({"": "x"}, "key must be a str of 1 to 63"),
        ({"name": 1}, "the label 'name' must be a str"),
        ({"name": "a\nb"}, "printable"),
    ):
        with pytest.raises(BadRequest, match=message):
            client.try_begin("vm", "modify", labels=labels)
    assert client.status("vm").idle


def test_begin_many_gives_each_job_its_own_labels(clients):
    client = clients("a")
    jobs = {"vm-1": "modify", "vm-2": "backup", "vm-3": "query"}
    with client.begin_many(jobs, labels={"vm-1": {"name": "web"}, "vm-2": {"name": "db"}}):
        labels = [status.holders[0].labels for status in client.list()]
    assert labels == [{"name": "web"}, {"name": "db"}, {}]
    with pytest.raises(BadRequest, match="for VMs in jobs"):
        client.begin_many(jobs, labels={"name": "web"})
