"""The in-memory state that all operations of one client share.

`ClientState` holds the settings and one object for each component:

    sessions    session.py    the current session, and lost ones that are still open in the store
    cache       cache.py      the last known record of each VM
    liveness    cache.py      other clients' sessions that are known to be alive
    waiting     waiters.py    begin calls that wait, and which of them receives wake-ups
    locks       locks.py      one local lock for each VM that is being updated
    coalesced   locks.py      requests that one operation runs for several callers
    window      window.py     the requests in flight, and the operations that wait to send one
    holdings    holdings.py   the jobs that the current session holds; held.py has one job
    cleanup     cleanup.py    tickets that must be removed from the store
    outbox      outbox.py     hook events and user callbacks that await delivery
    extensions  extension.py  the features that observe the client

Each field belongs to one component, and operations change it through that component. A transition
that spans components is a method of `ClientState`. The objects inside a component (`Session`,
`HeldJob`, `Waiter`) are plain records that the operation working on them also updates.

Operations are generators that yield their I/O to a driver, which uses threads or asyncio.
The state needs no thread locks, because drivers run the code between two yields of an operation
atomically (see effects.py). A signal handler can still raise on entry to any function. For that
reason, a few assignments in ``try`` and ``finally`` blocks set a component's field directly; do not
turn them into method calls.
"""

from distjob.protocol.state.cache import Snapshot
from distjob.protocol.state.client import CLOSED, ClientState
from distjob.protocol.state.extension import Extension
from distjob.protocol.state.held import HeldJob
from distjob.protocol.state.session import MARGIN, Session
from distjob.protocol.state.waiters import HOUSEKEEPING, Waiter

__all__ = [
    "CLOSED",
    "HOUSEKEEPING",
    "MARGIN",
    "ClientState",
    "Extension",
    "HeldJob",
    "Session",
    "Snapshot",
    "Waiter",
]
