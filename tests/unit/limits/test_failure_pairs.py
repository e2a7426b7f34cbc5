"""After any two failed requests, a call with limits has all its permits, or none.

support/failure_pairs.py generates the cases of each scenario, and states the invariant.
"""

from __future__ import annotations

import pytest

from distjob.errors import BackendUnavailable, JobTimeout, OutcomeUnknown
from distjob.protocol import admin
from support.failure_pairs import Case, check_failure_pairs, denies_nothing, has_live_ticket
from support.state import KEY
from support.stepping import ANNOUNCED, BACKUP, DURABLE, POOL

ERRORS = BackendUnavailable, OutcomeUnknown, JobTimeout


def begin_with_a_limit(a, _b):
    def is_applied():
        return has_live_ticket(a, KEY, POOL, ANNOUNCED)

    return Case(a.request_limited(DURABLE), is_applied, "undone", denies_nothing, ERRORS)


def add_limits(a, _b):
    call = a.add_limits(a.begin(BACKUP))
    return Case(call, lambda: has_live_ticket(a, POOL, ANNOUNCED), "undone", denies_nothing, ERRORS)


def abort_of_a_waiter(a, b):
    b.acquire()
    b.request_limited().until_waiting()
    return Case(a.start(admin.abort, "vm", "stop"), lambda: not a.store.waiters(ANNOUNCED))


@pytest.mark.second_tier
@pytest.mark.parametrize("scenario", [begin_with_a_limit, add_limits, abort_of_a_waiter])
def test_two_failures_lead_to_a_true_answer_and_no_leak(scenario):
    check_failure_pairs(scenario)
