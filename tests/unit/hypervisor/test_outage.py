"""Only a store that does not answer is in an outage, during which a guest may run unchecked."""

from __future__ import annotations

import threading
from concurrent.futures import wait

import pytest

from distjob import BackendUnavailable, OutcomeUnknown, RecordError
from distjob.hypervisor import outage
from distjob.hypervisor.outage import Outage, ask
from distjob.hypervisor.settings import HostSettings
from support.placement import corrupt
from support.store_requests import raises

ALLOW = HostSettings({"DISTJOB_HOOK_NO_STORE": "allow", "DISTJOB_HOOK_PATIENCE": "0"})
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
def test_timeout_is_an_outage_only_before_the_first_answer(jobs, monkeypatch, has_answered, error):
    hangs, over = threading.Event(), threading.Event()

    def hang(*_):
        hangs.set()
        over.wait()

    monkeypatch.setattr(outage, "wait", lambda futures, _: hangs.wait() and wait(futures, 0))
    try:
        with pytest.raises(error, match="DISTJOB_HOOK_PATIENCE"):
            ask(ALLOW, (lambda: jobs) if has_answered else hang, "vm", hang)
    finally:
        over.set()
