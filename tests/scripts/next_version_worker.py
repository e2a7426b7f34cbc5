"""A player of a campaign, of the next version of distjob: that one says more of its tickets.

It reads no record in which anything of that is missing, whichever version has written it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from distjob.rules import codec
from distjob.rules.record import JobRecord

if TYPE_CHECKING:
    from distjob.protocol.parts import Session, Wish
    from distjob.rules.ticket import Ticket

NAME = "newer"
"""What the names of its controllers begin with."""
_decode = codec.decode


def said_of(ticket: Ticket) -> bytes:
    """All that its version says of it beyond what is known today."""
    by_newer = ticket.owner.controller.startswith(NAME)
    return b'{"trace": "%b"}' % ticket.id.encode() if by_newer else b""


def decode(vm: str, version: int, value: bytes | None) -> JobRecord:
    record = _decode(vm, version, value)
    for ticket in (*(holder.ticket for _, holder in record.holders()), *record.queue):
        assert bytes(ticket.more) == said_of(ticket), (vm, ticket, value)
    return record


def main() -> None:
    """Argument: the `Task`."""
    codec.decode = decode  # before it is imported by the protocol
    from distjob.protocol.state import ClientState
    from distjob.testing.campaign import worker

    plain = ClientState.ticket

    def ticket(self: ClientState, session: Session, wish: Wish) -> Ticket:
        made = plain(self, session, wish)
        return msgspec.structs.replace(made, more=msgspec.Raw(said_of(made)))

    ClientState.ticket = ticket  # type: ignore[method-assign]
    worker.main()


if __name__ == "__main__":
    main()
