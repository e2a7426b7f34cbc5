"""After any two failed requests, a call's answer is true, and the client leaves nothing behind.

support/failure_pairs.py generates the cases of each scenario, and states the invariant.
"""

from __future__ import annotations

import re

import pytest

from distjob.errors import BackendUnavailable, JobTimeout, OutcomeUnknown
from distjob.protocol import admin, async_job, lease
from distjob.protocol.begin import begin_now
from distjob.protocol.idle import wait_idle
from distjob.protocol.retry import GRACE
from distjob.protocol.sweep import sweep
from support.failure_pairs import Case, check_failure_pairs, denies_nothing, has_live_ticket
from support.state import KEY, vm_key
from support.stepping import ADOPT, BACKUP, DURABLE, MODIFY, WAIT


def request(a, call, errors=(BackendUnavailable, OutcomeUnknown)):
    def denies(error):  # after ClientClosed, the ticket ends with its session
        return isinstance(error, BackendUnavailable)

    return Case(call, lambda: has_live_ticket(a, KEY), "undone", denies, errors)


def begin(a, _b):
    return request(a, a.request())


def begin_without_waiting(a, _b):
    return request(a, a.start(begin_now, "vm", MODIFY))


def begin_after_a_dead_holder(a, b):
    b.begin()
    b.expire()
    return request(a, a.request())


def begin_that_times_out(a, b):
    b.begin()
    return request(a, a.request(wait=0.1), (JobTimeout, BackendUnavailable, OutcomeUnknown))


def begin_of_a_job_that_outlives_its_owner(a, _b):
    return request(a, a.request(DURABLE))


def orphan_of_a_failed_begin(a, _b):
    """If the session ends during the begin, only the next one can remove the job."""

    def is_applied():
        return has_live_ticket(a, KEY) or any(job.outlives for job in a.store.record().owners())

    return Case(a.request(DURABLE), is_applied, "undone", denies_nothing)


def begin_many(a, _b):
    keys = KEY, vm_key("vm-2")
    call = a.request_all({key.name: MODIFY for key in keys})
    return Case(call, lambda: has_live_ticket(a, *keys), "undone", denies_nothing)


def adopt(a, b):
    b.detach(b.begin(DURABLE))
    return request(a, a.request(ADOPT))


def release(a, operation, job):
    def denies(error):
        return re.search(r"has not [a-z ]+ yet", str(error))

    call = a.start(operation, a.begin(job))
    return Case(call, lambda: "a" not in a.store.holders(), None, denies, (OutcomeUnknown,))


def end(a, _b):
    return release(a, lease.end, MODIFY)


def end_of_a_job_that_outlives_its_owner(a, _b):
    return release(a, lease.end, DURABLE)._replace(after_error="finished")


def detach(a, _b):
    return release(a, async_job.detach_job, DURABLE)


def set_phase(a, _b):
    call = a.start(async_job.update_job, a.begin(BACKUP), phase="copy", timeout=GRACE)
    return Case(call, lambda: a.store.record().async_.phase)


def abort(a, b):
    b.begin(DURABLE)
    return Case(a.start(admin.abort, "vm", "stop"), lambda: a.store.record().async_.abort)


def evict(a, b):
    call = a.start(admin.evict, "vm", [b.begin().ticket.id])
    return Case(call, lambda: not a.store.holders())


def discard(a, b):
    b.detach(b.begin(DURABLE))
    return Case(a.start(admin.discard, "vm"), lambda: not a.store.holders())


def discard_after_a_dead_owner(a, b):
    b.begin(BACKUP)
    b.expire()
    return Case(a.start(admin.discard, "vm"), lambda: not a.store.holders())


def sweep_of_a_dead_holder(a, b):
    b.begin()
    b.expire()
    return Case(a.start(sweep), lambda: not a.store.holders(), denies=denies_nothing)


def wait_until_idle(a, b):
    """The caller has asked for no change, so no outcome is unknown to it."""
    b.begin()
    b.expire()
    call, errors = a.start(wait_idle, "vm", WAIT), (BackendUnavailable,)
    return Case(call, lambda: not a.store.holders(), denies=denies_nothing, errors=errors)


@pytest.mark.parametrize(
    "scenario",
    [
        begin,
        begin_without_waiting,
        begin_after_a_dead_holder,
        begin_that_times_out,
        begin_of_a_job_that_outlives_its_owner,
        orphan_of_a_failed_begin,
        begin_many,
        adopt,
        end,
        end_of_a_job_that_outlives_its_owner,
        detach,
        set_phase,
        abort,
        evict,
        discard,
        discard_after_a_dead_owner,
        sweep_of_a_dead_holder,
        wait_until_idle,
    ],
)
def test_two_failures_lead_to_a_true_answer_and_no_leak(scenario):
    check_failure_pairs(scenario)
