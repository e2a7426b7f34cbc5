"""Build a `ClientState` without a client, for tests that run protocol operations step by step."""

from __future__ import annotations

import threading
from typing import Any

from distjob import clock
from distjob.protocol.state import ClientState
from distjob.rules.ticket import Owner


def client_state(**changes: Any) -> ClientState:
    """Return the state of a controller ``ctl`` with the real clock and a TTL of 10 seconds.

    ``changes`` overrides arguments of `ClientState`.
    """
    defaults = {
        "owner": Owner("ctl", "host", 1),
        "ttl": 10.0,
        "wait": 30.0,
        "max_queued": 0,
        "pushed": True,
        "clock": clock,
        "signal": threading.Event,
    }
    return ClientState(**{**defaults, **changes})
