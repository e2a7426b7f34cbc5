"""After any two failed requests, the answer to the acceptance or the retry of a job is true.

support/failure_pairs.py generates the cases of each scenario, and states the invariant.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown
from distjob.history.rules import Outcome
from distjob.protocol import admin
from distjob.protocol.effects import Commit, CommitRange, Read
from distjob.rules.optional_formats.operations import acceptance_of
from distjob.worker import protocol, rules
from distjob.worker.retry import retry
from support.failure_pairs import Case, check_failure_pairs
from support.stepping import ADOPT, WAIT, Peer, Server

REQUEST = protocol.request_for("vm", "backup", None, "key", "test")


def start_accepting(peer):
    return peer.start(protocol.accept, "vm", REQUEST, WAIT, has_key=True)


def accept(a, _b):
    return Case(start_accepting(a), lambda: a.store.holders() == ["detached"])


def retry_of_a_given_up_job(a, b):
    start_accepting(b).finish()
    job = b.begin(ADOPT)
    b.run(protocol.update, job, replace(acceptance_of(job.more), given_up=True))
    b.detach(job)
    call = a.start(retry, "vm")
    return Case(call, lambda: not acceptance_of(a.store.record().async_.more).given_up)


def discard_of_an_accepted_job(a, b):
    start_accepting(b).finish()
    return Case(a.start(admin.discard, "vm"), lambda: not a.store.holders())


@pytest.mark.second_tier
@pytest.mark.parametrize("scenario", [accept, retry_of_a_given_up_job, discard_of_an_accepted_job])
def test_two_failures_lead_to_a_true_answer_and_no_leak(scenario):
    check_failure_pairs(scenario)


@pytest.fixture
def peer():
    """Provide a client with a history, which has accepted a job."""
    start_accepting(peer := Peer(Server(), "a", history=True)).finish()
    return peer


def test_failed_search_for_the_key_gives_the_vm_back():
    peer = Peer(Server(), "a", history=True)
    call = start_accepting(peer).before(Commit)
    peer.disconnect(Read)
    call.raises(BackendUnavailable)
    peer.catch_up()
    assert peer.store.holders() == []


def test_acceptance_is_in_doubt_if_the_client_closes_before_the_second_attempt():
    """Closing the client detaches the job, which accepts it."""
    call = start_accepting(Peer(Server(), "a")).before(Commit).step().before(Commit)
    call.answer(BackendUnavailable("down")).before(Commit)
    with pytest.raises(OutcomeUnknown, match="the client was closed"):
        call.answer(ClientClosed("closed"))


def test_repeated_acceptance_is_in_doubt_if_the_jobs_entry_is_not_replicated(peer):
    peer.run(admin.discard, "vm")
    with pytest.raises(OutcomeUnknown):
        start_accepting(peer).lose_two_replies(CommitRange)


def test_start_that_the_replicas_do_not_confirm_uses_no_attempt(peer):
    job = peer.begin(ADOPT)
    call = peer.start(protocol.update, job, rules.started(acceptance_of(job.more)))
    call.before(Commit).step().lose_two_replies(Commit).raises(OutcomeUnknown)
    assert acceptance_of(peer.store.record().async_.more).attempts == 0


def test_outcome_that_the_replicas_do_not_confirm_is_an_error(peer):
    call = peer.start(protocol.write_outcome, peer.begin(ADOPT), 0.0, Outcome.ENDED, {})
    with pytest.raises(BackendUnavailable):
        call.before(CommitRange).step().lose_two_replies(CommitRange)
