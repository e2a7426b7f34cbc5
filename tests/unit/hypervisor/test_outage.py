"""Only a store that does not answer is in an outage, during which a guest may run unchecked."""

from __future__ import annotations

import hashlib
import sys
import threading
from itertools import count

import pytest

from distjob import BackendUnavailable, DistjobError, OutcomeUnknown, RecordError
from distjob.hypervisor import outage
from distjob.hypervisor.outage import Outage, ask
from distjob.hypervisor.settings import HostSettings
from support.placement import corrupt
from support.store_requests import raises

ALLOW = HostSettings({"DISTJOB_HOOK_NO_STORE": "allow", "DISTJOB_HOOK_PATIENCE": "0"})
BRIEF = HostSettings({"DISTJOB_HOOK_NO_STORE": "allow", "DISTJOB_HOOK_PATIENCE": "0.3"})
UNANSWERED = [BackendUnavailable("down"), OutcomeUnknown("no reply")]


@pytest.mark.parametrize("error", UNANSWERED)
def test_store_that_fails_the_first_read_is_in_an_outage(jobs, monkeypatch, error):
    monkeypatch.setattr(type(jobs), "placement", raises(error))
    with pytest.raises(Outage):
        ask(ALLOW, lambda: jobs, "vm", raises(error))


@pytest.mark.parametrize("error", UNANSWERED)
@pytest.mark.parametrize("vm", ["readable", "corrupt"])
def test_store_that_answers_a_read_is_in_no_outage(jobs, vm, error):
    corrupt(jobs, "corrupt")
    with pytest.raises(type(error)):
        ask(ALLOW, lambda: jobs, vm, raises(error))


@pytest.mark.parametrize(
    "error", [BackendUnavailable("no", refused=True), RecordError("newer format"), OSError()]
)
def test_refusal_is_no_outage(error):
    with pytest.raises(type(error)):
        ask(ALLOW, raises(error), "vm", print)


@pytest.mark.parametrize(("has_answered", "error"), [(False, Outage), (True, BackendUnavailable)])
def test_timeout_is_an_outage_only_before_the_first_answer(jobs, has_answered, error):
    hangs, over = threading.Event(), threading.Event()

    def hang(*_):
        hangs.set()
        over.wait()

    connect = (lambda: jobs) if has_answered else hang
    try:
        with pytest.raises(error, match="DISTJOB_HOOK_PATIENCE"):
            ask(BRIEF, connect, "vm", hang, keeps_waiting=lambda: not hangs.wait())
    finally:
        over.set()


def test_one_refusal_among_the_failed_attempts_rules_out_an_outage():
    numbers, retried = count(), threading.Event()

    def connect():
        if number := next(numbers):
            retried.set()
        raise BackendUnavailable("no", refused=not number)

    with pytest.raises(BackendUnavailable, match="the store answers"):
        ask(BRIEF, connect, "vm", print, keeps_waiting=lambda: not retried.wait())


def test_wait_continues_after_the_patience_while_the_caller_asks_for_it(jobs):
    calls = []

    def connect():
        return jobs if calls else raises(UNANSWERED[0])()

    assert ask(BRIEF, connect, "vm", bool, keeps_waiting=lambda: not calls.append(1))


@pytest.mark.parametrize("work", ["computes", "awaits imports"])
def test_slow_host_is_no_outage(monkeypatch, work):
    over, numbers, wait = threading.Event(), count(), outage.wait

    def connect():
        while not over.wait(0 if work == "computes" else None):
            hashlib.pbkdf2_hmac("sha256", b"", b"", 100_000)

    def wait_and_import(*arguments):
        monkeypatch.setitem(sys.modules, f"module{next(numbers)}", sys)
        return wait(*arguments)

    monkeypatch.setattr(outage, "_BUSY_SECONDS", 0.5)
    if work == "awaits imports":
        monkeypatch.setattr(outage, "wait", wait_and_import)
    try:
        with pytest.raises(DistjobError, match="too busy"):
            ask(BRIEF, connect, "vm", print)
    finally:
        over.set()
