"""A campaign worker that simulates a future version of distjob with an extra ticket field.

The worker checks every record that it reads. It fails if the extra field is missing from one of its
version's tickets, whichever version wrote the record last.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from distjob.rules import codec
from distjob.rules.record import JobRecord

if TYPE_CHECKING:
    from distjob.protocol.requests import JobRequest
    from distjob.protocol.state import ClientState, Session
    from distjob.rules.ticket import Ticket

NAME = "newer"
"""The prefix of the controller names of this simulated version."""
_decode = codec.decode


def extra_fields(ticket: Ticket) -> bytes:
    """Return the extra JSON that ``ticket`` must have: a trace id if this version created it."""
    by_newer = ticket.owner.controller.startswith(NAME)
    return b'{"trace": "%b"}' % ticket.id.encode() if by_newer else b""


def decode(vm: str, version: int, value: bytes | None) -> JobRecord:
    """Decode a record, and assert that the extra fields of all its tickets are intact."""
    record = _decode(vm, version, value)
    for ticket in (*(holder.ticket for _, holder in record.holders()), *record.queue):
        assert bytes(ticket.more) == extra_fields(ticket), (vm, ticket, value)
    return record


def main() -> None:
    """Patch distjob and run a worker. The only argument is a `WorkerConfig` as JSON."""
    codec.decode = decode  # Patch it before the protocol modules import it.
    from distjob.protocol import begin
    from distjob.testing.campaign import worker

    original_ticket = begin.new_ticket

    def ticket(state: ClientState, session: Session, spec: JobRequest) -> Ticket:
        created = original_ticket(state, session, spec)
        return msgspec.structs.replace(created, more=msgspec.Raw(extra_fields(created)))

    begin.new_ticket = ticket
    worker.main()


if __name__ == "__main__":
    main()
