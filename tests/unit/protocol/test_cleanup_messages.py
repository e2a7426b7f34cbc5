"""An error says what then becomes of its job: it is ended, detached, or run by a worker."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.errors import LeaseLost, NotOwner, OutcomeUnknown
from distjob.protocol import lease
from distjob.protocol.async_job import detach_job
from distjob.protocol.effects import Commit
from distjob.worker import protocol
from support.stepping import BACKUP, DURABLE


def accepting(peer):
    """Return a call of `accept` that has reserved the VM."""
    request = protocol.request_for("vm", "backup", None, "key", "test")
    return peer.start(protocol.accept, "vm", request, 1, has_key=False).after(Commit).step()


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.usefixtures("short_retries")
def test_unconfirmed_accept_says_that_the_job_may_run(store, a, is_applied):
    call = accepting(a).after(Commit).lose_reply() if is_applied else accepting(a)
    a.disconnect()
    call.raises(OutcomeUnknown, "is accepted: [^.]*. A worker may still run it")
    a.reconnect()
    a.catch_up()
    assert store.holders() == ["detached"]


def test_accept_that_loses_its_session_says_that_the_job_may_run(store, a):
    call = accepting(a).after(Commit).lose_reply()
    a.expire()
    call.raises(LeaseLost, "A worker may still run it")
    assert store.holders() == ["detached"]


def test_accept_of_a_closed_client_says_that_the_job_may_run(store, a):
    call = accepting(a).before(Commit)
    a.closing().finish()
    call.raises(OutcomeUnknown, "closed. A worker may still run it")
    assert store.holders() == ["detached"]


@pytest.mark.parametrize(("request_", "fate"), [(BACKUP, "ends"), (DURABLE, "becomes an orphan")])
@pytest.mark.usefixtures("short_retries")
def test_failed_detach_does_not_say_that_the_client_ends_the_job(store, a, request_, fate):
    call = a.start(detach_job, a.begin(request_))
    a.disconnect()
    call.raises(OutcomeUnknown, f"not been detached yet.* detaches it .* the job {fate}")
    a.reconnect()
    a.catch_up()
    assert store.holders() == ["detached"]


def test_detached_job_is_not_said_to_have_ended(a):
    a.detach(job := a.begin(BACKUP))
    with pytest.raises(NotOwner, match="was detached already"):
        a.end(job)


@pytest.mark.parametrize(("request_", "fate"), [(BACKUP, "ended"), (DURABLE, "detached")])
def test_time_limit_says_whether_the_job_stays(store, a, request_, fate):
    job = a.begin(replace(request_, hold=1))
    store.now += 2
    with pytest.raises(LeaseLost, match=f"is being {fate}"):
        lease.check(a.state, job)
