"""Arguments as frameworks and other locks supply them: subclasses of str, and infinite times."""

from __future__ import annotations

import json
import math
from enum import Enum

import msgspec
import pytest

import distjob
from distjob import Fence, worker
from distjob.config import load
from distjob.fencing import Guard
from support.wait import until


class SafeText(str):
    """Like Django's SafeString, which `str` does not convert."""

    def __str__(self):
        return self


def member(value):
    """Return a member of a string enum. Its `str` and its format are "Choice.ONE"."""
    return Enum("Choice", {"ONE": value}, type=str).ONE


@pytest.fixture(params=[SafeText, member])
def text(request):
    return request.param


def assert_plain(*values):
    assert b"Choice" not in msgspec.json.encode(values)


def test_jobs_accept_subclasses_of_str(clients, text):
    events = []
    jobs, other = clients(text("a"), history=True, hooks=[events.append]), clients("b")
    vm, details = text("vm"), {"api": text("api"), "labels": {text("key"): text("value")}}
    with jobs.begin(vm, text("modify"), agent=text("query"), **details):
        holder = other.status("vm").holders[0]
        assert (holder.controller, holder.api, holder.labels) == ("a", "api", {"key": "value"})
        assert_plain(jobs.status(vm))
    jobs.try_begin(vm, text("query"), **details).end()
    jobs.begin_agent(vm, text("query"), **details).end()
    jobs.begin_many({vm: text("backup"), text("b"): text("modify")}).end()
    job = jobs.begin_async(vm, text("backup"), mask=[text("abort")], on_owner_loss=text("orphan"))
    job.set_phase(text("copy"))
    job.set_progress(1, 2, text("bytes"))
    job.set_labels(details["labels"])
    job.nested(api=text("step")).end()
    assert_plain(jobs.abort(vm, ticket=text(job.ticket), reason=text("why")))
    job.detach()
    jobs.adopt(vm, text("backup"), ticket=text(job.ticket), api=text("api")).detach()
    assert_plain(jobs.evict(vm, [text(jobs.status(vm).long.ticket)], reason=text("why")))
    jobs.wait_idle(vm)
    assert not jobs.release_claim(vm, text("host"), powered_off=True)
    assert_plain(jobs.history(vm), jobs.placement(vm), events)


def test_resources_accept_subclasses_of_str(clients, text):
    events, name = [], text("pool")
    jobs, other = clients("a", limits={text("p*"): 2}, hooks=[events.append]), clients("b")
    permit = jobs.acquire(name, shared=True, api=text("api"), labels={text("a"): text("b")})
    with jobs.begin(text("vm"), "modify", limits={name: text("shared")}):
        assert len(other.resource("pool").holders) == len(jobs.resource(name).holders) == 2
    evicted = jobs.evict_resource(name, [text(permit.ticket)], reason=text("why"))
    until(lambda: permit.lost)
    assert_plain(evicted, jobs.resource(name), events)


def test_settings_workers_and_guards_accept_subclasses_of_str(tmp_path, text):
    path, vm = str(tmp_path / "jobs.db"), text("vm")
    settings = {
        "namespace": text("prod"),
        text("sqlite"): {"path": text(path)},
        "history": True,
        "disposable": True,
    }
    (file := tmp_path / "distjob.yaml").write_text(json.dumps(settings))
    assert load(settings) == load(text(str(file)))
    assert load(text(f"sqlite://{path}")).section.path == path
    events = []
    with (
        distjob.connect(settings, hooks=[events.append]) as jobs,
        distjob.connect(file) as other,
        Guard(text(str(tmp_path / "guard.db")), volatile=True) as guard,
    ):
        with jobs.begin(vm, "modify") as lease:
            guard.admit(vm, Fence.parse(text(str(lease.fence))))
            assert guard.highest("vm", text("sync")) == lease.token
        ticket = worker.accept(jobs, vm, text("backup"), name=text("name"), key=text("key"))
        assert worker.accept(other, "vm", "backup", name="name", key="key") == ticket
        assert_plain(worker.outcome(jobs, vm, text(ticket)), events)
    assert (tmp_path / "guard.db").exists()


def test_call_with_an_infinite_wait_outlasts_the_default(clients, pool):
    holder, jobs = clients("holder", wait=math.inf), clients("waiter", wait=0)
    with holder.begin("vm", "modify", limits={"pool": 1}):
        waiting = [
            pool.submit(jobs.begin, "vm", "modify", wait=math.inf, hold=math.inf),
            pool.submit(jobs.acquire, "pool", limit=1, wait=math.inf),
        ]
        until(lambda: holder.status("vm").waiters and holder.resource("pool").waiters)
    for call in waiting:
        call.result().end()
    jobs.begin_many({"vm": "modify"}, limits={"pool": 1}, wait=math.inf).end()
    jobs.wait_idle("vm", math.inf)


def test_settings_accept_an_infinite_wait(tmp_path):
    (file := tmp_path / "distjob.yaml").write_text("backend: memory\njob: {wait: .inf}")
    assert load(file).job.wait == 365 * 86400
