"""Test the errors and events of `Listening` when a subscription fails twice in a row."""

from __future__ import annotations

from math import inf
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from distjob.backend.connection import StoreError
from distjob.backend.inbox import Inbox
from distjob.backend.runtime import run_sync
from distjob.backend.subscriptions import Listening
from distjob.backend.threads import Threads
from distjob.store import Missed

SECONDS = 60.0
"""The timeout of a receive, in virtual time."""
HAS_GAP, NO_GAP = True, False
"""The results of a successful ``open``: whether events may have been lost."""


class Full(StoreError):
    full = True


def subscription(*opens):
    """Return a silent subscription. Each ``open`` raises or returns the next of ``opens``."""
    return SimpleNamespace(
        vital=True,
        open=AsyncMock(side_effect=opens),
        take=AsyncMock(return_value=None),
        close=AsyncMock(),
        pause=lambda: inf,
        when_readable=lambda: None,
    )


def receiver(*subscriptions):
    """Return a function that receives from these subscriptions, in virtual time."""

    async def wait(seconds, _descriptors):
        runtime.monotonic.return_value += seconds

    runtime = Mock(lock=Threads().lock, monotonic=Mock(return_value=0.0), wakeup=Mock(wait=wait))
    connection = SimpleNamespace(feeds=AsyncMock(return_value=subscriptions))
    (inbox := Inbox()).begin("session")
    listening = Listening(connection, runtime, inbox, Mock(), quiet=inf)
    return lambda: run_sync(listening.receive("session", SECONDS))


def test_each_failure_to_subscribe_is_raised_and_the_recovery_reports_missed_events():
    receive = receiver(subscription(StoreError("first"), StoreError("second"), HAS_GAP))
    for text in "first", "second":
        with pytest.raises(StoreError, match=text):
            receive()
    assert receive() == [Missed()]


def test_refusals_of_a_full_store_make_the_client_poll_and_hide_no_later_outage():
    receive = receiver(subscription(Full("full"), Full("full"), StoreError("down"), HAS_GAP))
    assert [receive(), receive()] == [[Missed()], [Missed()]]
    with pytest.raises(StoreError, match="down"):
        receive()
    assert receive() == [Missed()]


def test_broken_subscription_that_cannot_be_reopened_raises_the_second_error():
    broken = subscription(NO_GAP, StoreError("refused"), HAS_GAP)
    broken.take.side_effect = [StoreError("reset"), None]
    receive = receiver(broken)
    with pytest.raises(StoreError, match="refused"):
        receive()
    assert receive() == [Missed()]


def test_two_failures_of_one_subscription_are_no_error_while_another_is_open():
    receive = receiver(
        subscription(StoreError("a"), StoreError("b"), HAS_GAP), subscription(NO_GAP)
    )
    assert receive() == [Missed()]
