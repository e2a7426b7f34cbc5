"""The release of a powered-off host's claims ends its given-up jobs, or names them."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

import distjob
from distjob import worker
from distjob.placement import given_up
from distjob.placement.host import Host
from distjob.rules.optional_formats.work_labels import PLACED, with_own_labels
from support.accepted import store_job

GIVEN_UP = {"given_up": True, "error": "OSError: no route", "limits": {"b/in": 1}}


@pytest.fixture(params=["blocking one", "blocking all", "asyncio one", "asyncio all"])
def release(request, settings, other):
    def call(client):
        if request.param.endswith("one"):
            return client.release_claim("vm", "a", powered_off=True)
        return client.release_claims("a", powered_off=True)

    async def main():
        async with distjob.aio.connect(settings) as client:
            return await call(client)

    return lambda: call(other) if "blocking" in request.param else asyncio.run(main())


@pytest.fixture
def placed(jobs):
    Host(jobs, "a").start("vm", "web-1")


def test_migration_of_a_guest_without_a_process_fails_and_frees_its_permits(jobs, placed, release):
    ticket = store_job(jobs, "vm", **GIVEN_UP)
    assert release()
    outcome = worker.outcome(jobs, "vm", ticket)
    assert (outcome.state, outcome.reason) == ("failed", "no route")
    assert (jobs.list(), jobs.resources()) == ([], [])


@pytest.mark.parametrize("host", ["a", "c"])
def test_repeated_release_ends_only_the_hosts_own_migration(jobs, release, host):
    labels = with_own_labels({}, {PLACED: host})
    store_job(jobs, "vm", labels=labels, **GIVEN_UP)
    assert not release()
    assert jobs.status("vm").idle == (host == "a")


@pytest.mark.parametrize(
    ("hosts", "options", "message"),
    [
        ("ab", {}, "on host 'b': check the guest, then run distjob retry vm"),
        ("a", {"phase": "network"}, "the phase 'network'"),
        ("a", {"kind": "backup"}, "partly done"),
        ("", {"labels": {"source": "a"}}, "without a claim"),
        ("a", {"given_up": False, "phase": "copy"}, "If it is given up, run: distjob placement"),
    ],
)
def test_job_that_may_not_have_failed_is_named(jobs, release, caplog, *, hosts, options, message):
    for host in hosts:
        Host(jobs, host).start("vm", "web-1", incoming=host == "b")
    store_job(jobs, "vm", **GIVEN_UP | options)
    release()
    assert jobs.status("vm").long
    assert message in caplog.text


def test_job_that_an_operator_has_adopted_is_kept(jobs, placed, release, caplog):
    store_job(jobs, "vm", **GIVEN_UP)
    with jobs.adopt("vm", "migration out"):
        assert release()
    assert "owner is alive" in caplog.text


def test_job_that_replaces_the_given_up_one_is_kept(jobs, other, placed, monkeypatch):
    store_job(jobs, "vm", **GIVEN_UP)
    read = given_up.status

    def read_and_replace(*args):
        found = yield from read(*args)
        jobs.discard("vm")
        worker.accept(jobs, "vm", "start")
        return found

    monkeypatch.setattr(given_up, "status", read_and_replace)
    assert other.release_claim("vm", "a", powered_off=True)
    assert jobs.status("vm").long.job == "async start"


def test_released_claims_are_returned_despite_a_later_outage(placed, release, monkeypatch, caplog):
    def fail(*_):
        raise distjob.BackendUnavailable("down")

    monkeypatch.setattr(given_up, "scan", fail)
    monkeypatch.setattr(given_up, "status", fail)
    assert release()
    assert "repeat the release" in caplog.text


def test_two_jobs_that_cannot_be_ended_are_named_and_end_at_the_next_release(
    jobs, other, monkeypatch, caplog
):
    for vm in "first", "second":
        Host(jobs, "a").start(vm, f"guest-{vm}")
        store_job(jobs, vm, given_up=True, labels=with_own_labels({}, {PLACED: "a"}))
    errors = [distjob.OutcomeUnknown("no reply"), distjob.BackendUnavailable("down")]
    with monkeypatch.context() as patch:
        patch.setattr(given_up.admin, "discard", Mock(side_effect=errors))
        assert len(other.release_claims("a", powered_off=True)) == 2
    for error in errors:
        assert f"may not have been ended ({error})" in caplog.text
    assert len(jobs.list()) == 2
    other.release_claims("a", powered_off=True)
    assert jobs.list() == []


def test_job_is_ended_by_the_release_after_two_failed_searches(jobs, release, monkeypatch, caplog):
    store_job(jobs, "vm", labels=with_own_labels({}, {PLACED: "a"}), **GIVEN_UP)
    with monkeypatch.context() as patch:
        for name in "scan", "status":
            patch.setattr(given_up, name, Mock(side_effect=distjob.BackendUnavailable("down")))
        release()
        release()
    assert caplog.text.count("repeat the release: down") == 2
    release()
    assert jobs.status("vm").idle
