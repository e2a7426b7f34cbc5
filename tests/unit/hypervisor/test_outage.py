"""Only a store that does not answer is in an outage, during which a guest may run unchecked."""

from __future__ import annotations

import hashlib
import sys
import threading
from itertools import count
from types import SimpleNamespace

import pytest

from distjob import BackendUnavailable, DistjobError, OutcomeUnknown, RecordError
from distjob.hypervisor import outage
from distjob.hypervisor.outage import BriefTry, Outage, OutageMemory, ask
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
            ask(BRIEF, connect, "vm", hang, check=hangs.wait)
    finally:
        over.set()


def test_one_refusal_among_the_failed_attempts_rules_out_an_outage():
    numbers, retried = count(), threading.Event()

    def connect():
        if number := next(numbers):
            retried.set()
        raise BackendUnavailable("no", refused=not number)

    with pytest.raises(BackendUnavailable, match="the store answers"):
        ask(BRIEF, connect, "vm", print, check=retried.wait)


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


# -- the memory of an outage -------------------------------------------------------------------

DOWN = raises(UNANSWERED[0])


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Provide the settings of a host that remembers an outage, and is not overloaded."""
    monkeypatch.setattr(outage, "_OVERLOAD", 10**6)
    settings = HostSettings({**BRIEF.variables, "DISTJOB_HOOK_STATE": str(tmp_path)})
    assert not is_brief(settings)
    return settings


def is_brief(settings, *, admits=False):
    with pytest.raises(Outage) as error:
        ask(settings, DOWN, "vm", print, memory=OutageMemory(settings), brief=BriefTry(0.1, admits))
    return "after another call" in str(error.value)


def test_calls_are_brief_for_a_minute_and_do_not_extend_it(host, monkeypatch):
    now = outage.clock.monotonic()
    for seconds, expected in (30, True), (61, False), (62, True), (0, False):
        monkeypatch.setattr(outage, "clock", SimpleNamespace(monotonic=(now + seconds).__float__))
        assert is_brief(host) == expected


def test_outage_of_another_store_is_not_remembered(host):
    assert not is_brief(HostSettings({**host.variables, "DISTJOB_CONFIG": "redis://other"}))


@pytest.mark.parametrize("allows", [True, False])
def test_overloaded_host_admits_no_guest_after_a_brief_call(host, monkeypatch, allows):
    monkeypatch.setattr(outage, "_OVERLOAD", 0)
    assert is_brief(host, admits=allows) != allows


@pytest.mark.parametrize("error", [BackendUnavailable("no", refused=True), RecordError("newer")])
def test_refusal_ends_the_outage(host, error):
    host.patience = 0
    with pytest.raises(type(error)):
        ask(host, raises(error), "vm", print, memory=OutageMemory(host))
    assert not OutageMemory(host).is_recent()


@pytest.mark.parametrize("answered", ["this call", "this call, read-only folder", "another call"])
@pytest.mark.second_tier
def test_answer_restores_the_whole_patience(host, jobs, monkeypatch, answered):
    host.patience, host.allow_without_store = 600, False
    memory, wait = OutageMemory(host), outage.wait
    has_begun, has_waited = threading.Event(), threading.Event()

    if is_read_only := "read-only" in answered:
        monkeypatch.setattr(memory, "note_answer", lambda: None)

    def work(*_):
        if answered == "another call":
            memory.note_answer()
        has_begun.set()
        has_waited.wait()
        return jobs

    def check():
        checks.append(None)
        if len(checks) > 1:  # a timeout also checks once
            has_waited.set()

    checks, connect = [], work if answered == "another call" else lambda: jobs
    monkeypatch.setattr(outage, "wait", lambda results, _: has_begun.wait() and wait(results, 0.01))
    try:
        assert ask(host, connect, "vm", work, memory=memory, check=check) is jobs
    finally:
        has_waited.set()
    assert memory.is_recent() == is_read_only
