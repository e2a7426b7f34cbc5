"""An entry stays in the buffer until the store has confirmed it."""

from __future__ import annotations

import pytest

from distjob.errors import BackendUnavailable
from distjob.history import protocol
from distjob.protocol.effects import CommitRange
from support.stepping import Peer, Server


@pytest.mark.parametrize("is_applied", [False, True])
def test_entry_is_written_once_after_two_unanswered_commits(is_applied):
    peer = Peer(Server(), "a", history=True)
    peer.end(peer.begin())
    call = peer.start(protocol.replicate, "vm")
    for _ in range(2):
        (call.after if is_applied else call.before)(CommitRange)
        call.answer(BackendUnavailable("no reply", unanswered=True))
    assert [entry.outcome for entry in call.finish()] == ["ended"]
