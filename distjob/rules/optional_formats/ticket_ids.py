"""The kinds of ticket ids, which histories store side by side.

request    ``SESSION.NUMBER``   one begin or adoption; see `Session.next_ticket_id`
accepted   ``HASH-HASH``        a job of `distjob.worker.accept`, through all of its owners
reserved   ``op-HASH``          a job of `Client.reserve`, through all of its steps
"""

from __future__ import annotations

from typing import Literal

RESERVATION_PREFIX = "op-"
"""Starts the ticket of a reservation, and no other ticket."""


def ticket_kind(ticket_id: str) -> Literal["request", "accepted", "reserved"]:
    """Return the kind of a ticket id."""
    if "." in ticket_id:
        return "request"
    return "reserved" if ticket_id.startswith(RESERVATION_PREFIX) else "accepted"


def session_of(ticket_id: str) -> str:
    """Return the id of the session that has made a request, or "" for any other ticket id."""
    return ticket_id.rpartition(".")[0]
