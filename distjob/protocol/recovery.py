"""Verifying held jobs after the store may have lost writes.

A session can survive a fail-over that has lost one of its grants. Renewals would then keep a lease
valid beyond the store's pause, and the job would be granted twice. So the first renewal after a
possible loss extends the local deadline only when every held job was found in the store.
"""

from __future__ import annotations

from distjob.errors import BackendUnavailable, ClientClosed, RecordError
from distjob.protocol.beside import all_of
from distjob.protocol.effects import Op
from distjob.protocol.parts import Session
from distjob.protocol.state import ClientState
from distjob.protocol.update import look


def verify(me: ClientState, session: Session) -> Op[None]:
    """Read every record that names ``session``, and report the jobs that are missing as lost.

    Raises:
        BackendUnavailable: A record could not be read before the session's deadline.
    """
    session.recoveries += 1  # a begin that is under way verifies its own grant
    unread = dict.fromkeys([*me.holdings.by_vm, *me.views], "no reply in time")

    def read(vm: str) -> Op[None]:
        mine = me.holdings.by_vm.get(vm, ())
        me.out_at.pop(vm, None)
        me.views.pop(vm, None)  # a lost write has a higher version, and would hide the record
        try:
            record = (yield from look(me, vm)).record
        except (BackendUnavailable, ClientClosed) as error:
            unread[vm] = str(error)
            return
        except RecordError:
            pass  # no job is granted on a record that cannot be read
        else:
            for held in mine:
                if not held.ended and record.holder_of(held.ticket.id) is None:
                    me.holdings.take_away(held)
        me.look_again(vm)
        del unread[vm]

    if unread:
        yield from all_of(me, map(read, list(unread)), session.deadline)
    for vm, why in unread.items():
        raise BackendUnavailable(f"the store may have lost writes; reading VM {vm!r} failed: {why}")
