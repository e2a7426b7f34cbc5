"""The compact stored form of the queue.

A queue may have thousands of tickets (waiting requests) that come from a few hosts and request
nearly the same job. Controllers (client processes), sessions and job descriptions (`JobFields`) are
therefore stored once, in tables, and each ticket refers to them by index.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec.structs import astuple, replace

from distjob.rules.ticket import JobFields, Owner, Ticket

_Index: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
"""The index of a row in another table."""
_SessionId: TypeAlias = Annotated[str, msgspec.Meta(max_length=1024)]
"""Each ticket's id gets a copy of it, so the limit bounds the memory that `unpack` needs."""
_REQUEST_FIELDS = len(JobFields.__struct_fields__)
"""The number of leading fields that `Ticket` inherits from `JobFields`."""
_PLACEHOLDER_OWNER = Owner("", "", 0)


class PackedQueue(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """A queue as four tables."""

    controllers: tuple[tuple[str, str], ...]
    """Rows of (name, host)."""
    sessions: tuple[tuple[_SessionId, _Index, int], ...]
    """Rows of (session id, controller index, process id)."""
    requests: tuple[JobFields, ...]
    tickets: tuple[tuple[_Index, str, _Index, float], ...]
    """Rows of (session index, ticket id, request index, time of the request), oldest first.

    A ticket id of the form ``<session id>.<n>`` is stored as ``.<n>``.
    """


def pack(queue: tuple[Ticket, ...]) -> PackedQueue:
    """Convert a queue to tables. All tickets of one session must have the same owner."""
    controllers: dict[tuple[str, str], int] = {}
    session_indexes: dict[str, int] = {}
    sessions: list[tuple[str, int, int]] = []
    requests: list[JobFields] = []
    tickets = []
    by_request: dict[tuple[object, ...], int] = {}
    for ticket in queue:
        session = ticket.session
        if (session_index := session_indexes.get(session)) is None:
            session_index = session_indexes[session] = len(sessions)
            owner = ticket.owner
            row = controllers.setdefault((owner.controller, owner.host), len(controllers))
            sessions.append((session, row, owner.pid))
        request_key: tuple[object, ...] = (
            ticket.api,
            ticket.job,
            ticket.agent,
            ticket.kind,
            ticket.parent,
            ticket.mask,
            ticket.on_owner_loss,
        )
        if ticket.more:
            request_key += (bytes(ticket.more),)  # msgspec.Raw is not hashable
        if (request_index := by_request.get(request_key)) is None:
            request_index = by_request[request_key] = len(requests)
            requests.append(JobFields(*astuple(ticket)[:_REQUEST_FIELDS]))
        short_id = ticket.id.removeprefix(session)
        tickets.append(
            (
                session_index,
                short_id if short_id[:1] == "." else ticket.id,
                request_index,
                ticket.asked,
            )
        )
    return PackedQueue(tuple(controllers), tuple(sessions), tuple(requests), tuple(tickets))


def unpack(packed: PackedQueue) -> tuple[Ticket, ...]:
    """Convert tables back to a queue. Raise `IndexError` if a row index is out of range."""
    sessions = [
        (session, Owner(*packed.controllers[row], pid)) for session, row, pid in packed.sessions
    ]
    # One template for each request; the loop below fills in the placeholder fields.
    by_request = [
        Ticket(*astuple(request), id="", session="", owner=_PLACEHOLDER_OWNER, asked=0.0)
        for request in packed.requests
    ]
    # A decoded `Raw` would keep the whole record in memory with each ticket.
    by_request = [replace(each, more=each.more.copy()) for each in by_request]
    queue = []
    for session_index, short_id, request_index, asked in packed.tickets:
        session, owner = sessions[session_index]
        ticket_id = session + short_id if short_id[:1] == "." else short_id
        queue.append(
            replace(
                by_request[request_index], id=ticket_id, session=session, owner=owner, asked=asked
            )
        )
    return tuple(queue)
