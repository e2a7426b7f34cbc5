"""After any two failed requests, the answer to a change of a claim or a save is true.

support/failure_pairs.py generates the cases of each scenario, and states the invariant.
"""

from __future__ import annotations

import pytest

from distjob.placement import protocol, rules, saves
from distjob.protocol.effects import CommitRange, ReadRange, Settle
from support.failure_pairs import Case, check_failure_pairs
from support.stepping import Peer, Server


def start_on_host(old):
    return rules.start(old, "host", "web", 0.0, incoming=False)


def claim(a, b):
    call = a.start(protocol.update, "vm", "host", start_on_host)
    return Case(call, lambda: b.run(protocol.read, "vm").hosts)


def release(a, b):
    b.run(protocol.update, "vm", "host", start_on_host)
    call = a.start(protocol.release, "vm", "host")
    return Case(call, lambda: not b.run(protocol.read, "vm").hosts)


def record_a_save(a, b):
    call = a.start(saves.update, "vm", lambda _: {"image": saves.Save("host")})
    return Case(call, lambda: b.run(saves.update, "vm", lambda old: old))


@pytest.mark.second_tier
@pytest.mark.parametrize("scenario", [claim, release, record_a_save])
def test_two_failures_lead_to_a_true_answer_and_no_leak(scenario):
    check_failure_pairs(scenario)


def test_save_in_doubt_is_settled_before_the_next_read():
    call = record_a_save(a := Peer(Server(), "a"), a).call
    call.before(CommitRange).lose_reply().before(Settle | ReadRange)
    assert isinstance(call.effect, Settle)
    call.finish()
