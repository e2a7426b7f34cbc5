"""What the store sends to a client's session by itself: which waiters and leases it concerns.

Messages are hints: what one says is checked by the next commit, and one that is lost costs time.
"""

from __future__ import annotations

from distjob.errors import RecordError
from distjob.protocol.parts import IDLE, View
from distjob.protocol.state import ClientState
from distjob.rules.codec import decode
from distjob.rules.wakeups import watched
from distjob.store import ABSENT, Ended, Event, Missed, Woken


def hear(me: ClientState, event: Event) -> None:
    """Have those look again whom this message may concern."""
    match event:
        case Woken(vm, version, value):
            _woken(me, vm, version, value)
        case Ended(session):
            me.lately.ended(session)
            if me.session is not None and me.session.id == session:
                me.suspect_session()
            for vm, here in me.waiters.items():
                record = me.views.get(vm, IDLE).record
                for ticket_id, waiter in here.items():
                    if record.waits(ticket_id) and session in watched(record, ticket_id):
                        waiter.doubt()
        case Missed():
            me.lately.deaf()
            for vm, here in me.waiters.items():
                me.look_again(vm)
                for waiter in here.values():
                    waiter.doubt()  # an `Ended` may be lost, too
            me.holdings.suspect_all()
            if me.session is not None and me.session.quiet(me.clock.monotonic()):
                me.suspect_session()  # its own end may be missed, too: asked now and then


def _woken(me: ClientState, vm: str, version: int, value: bytes | None) -> None:
    if vm in me.turns:
        me.early[vm] = version
    known = vm in me.waiters or vm in me.views
    news = version > me.out_at.get(vm, ABSENT)
    try:
        if value is not None and (known or news):
            me.saw(vm, View(version, decode(vm, version, value), value))
            return
    except RecordError:
        pass  # whoever waits reads it again, and raises
    if vm not in me.views or me.views[vm].version < version:
        me.look_again(vm)
        me.holdings.suspect(vm, seen=known or not news)
