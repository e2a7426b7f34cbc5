"""Run an operation once for each pair of its store requests, and let both requests fail.

Code that rebuilds or swallows a store's error can forget an earlier failure. So for each pair, each
`Fault` of its two requests, and each `Aftermath`, `check_failure_pairs` asserts that:

1. A call that returns has made its change.
2. An error that denies the change is true, even when the delayed commits have arrived.
3. No other error than the expected ones is raised.
4. Once the store is back, the client keeps its promise to undo or finish the change, and has no
   lock, place in its window, commit in doubt or cleanup left.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import Literal, NamedTuple

from distjob.errors import BackendUnavailable, ClientClosed, DistjobError, LeaseLost, OutcomeUnknown
from distjob.protocol.effects import Append, Commit, CommitRange, Settle
from distjob.protocol.flow import with_flow_control
from support.stepping import LOCAL_EFFECTS, TTL, Call, Peer, Server

WRITES = (Append, Commit, CommitRange)
MAX_HANG = TTL / 2
"""The store's own timeout, for a request without a deadline."""


class Fault(Enum):
    """How a request fails. Only writes have more than the first kind."""

    REFUSED = auto()
    APPLIED = auto()
    """The store has executed the request, and the reply is lost."""
    DELAYED = auto()
    """The request arrives after the call has ended, unless its session is settled first."""


class Aftermath(Enum):
    """The store's behaviour after the second failure."""

    RECOVERY = auto()
    LATE_RECOVERY = auto()
    """The second failure has used up the call's time."""
    OUTAGE = auto()
    """All later requests fail too, and each failure takes until the call's deadline."""
    CLOSED_STORE = auto()
    ENDED_SESSION = auto()


def denies_change(error):
    """Return whether ``error`` tells the caller that nothing has changed."""
    return isinstance(error, BackendUnavailable | ClientClosed)


def denies_nothing(_error):
    """Return False, for a call that does not promise to be atomic."""
    return False


class Case(NamedTuple):
    """An operation that has not sent a request yet, and what it promises."""

    call: Call
    is_applied: Callable[[], object]
    """Returns whether the store shows the change."""
    after_error: Literal["undone", "finished"] | None = None
    """The expected result of the background cleanup after an error, if there is one."""
    denies: Callable[[DistjobError], bool] = denies_change
    errors: tuple[type[DistjobError], ...] = (BackendUnavailable, OutcomeUnknown)


class FaultyPeer(Peer):
    """A client with flow control and deadlines, whose requests fail by their number."""

    def __init__(self, server):
        self._faults, self._aftermath, self._delayed, self._deadline = {}, None, [], inf
        self.requests = []
        super().__init__(server, "a", history=True)
        self.state.set_deadline = self._set_deadline
        self.state.time_left = lambda: self._deadline - server.now

    def start(self, operation, *args, **options):
        self._deadline = inf
        return Call(self, with_flow_control(self.state, operation(self.state, *args, **options)))

    def fail(self, faults, aftermath):
        """Let requests fail from now on. ``faults`` has a `Fault` by the index in `requests`."""
        self._faults, self._aftermath, self.requests = faults, aftermath, []

    def recover(self):
        """End the failures, and let the delayed commits arrive."""
        self._faults, self._aftermath = {}, None
        while self._delayed:
            super().perform(self._delayed.pop(0))

    def perform(self, effect):
        if isinstance(effect, LOCAL_EFFECTS):
            return super().perform(effect)
        index, last = len(self.requests), max(self._faults, default=inf)
        self.requests.append(effect)
        if index in self._faults:
            return self._fail(effect, self._faults[index], is_last=index == last)
        if index > last and self._aftermath is Aftermath.OUTAGE:
            return self._fail(effect, Fault.REFUSED, is_last=False)
        if index > last and self._aftermath is Aftermath.CLOSED_STORE:
            return ClientClosed("closed")
        if isinstance(effect, Settle):
            self._delayed = [each for each in self._delayed if each.author != effect.session]
        return super().perform(effect)

    def _fail(self, effect, fault, *, is_last):
        if fault is Fault.APPLIED:
            super().perform(effect)
        elif fault is Fault.DELAYED:
            self._delayed.append(effect)
        aftermath = self._aftermath
        if aftermath is Aftermath.OUTAGE or (is_last and aftermath is Aftermath.LATE_RECOVERY):
            self.store.now += max(0.0, min(self.state.time_left(), MAX_HANG))
        elif is_last and aftermath is Aftermath.ENDED_SESSION and self.state.session is not None:
            self.expire()
        return BackendUnavailable(fault.name, unanswered=fault is not Fault.REFUSED)

    def _set_deadline(self, deadline):
        self._deadline = deadline


def check_failure_pairs(scenario):
    """Check all cases of ``scenario``, which takes the client and another, and returns a `Case`."""
    requests = _run(scenario, {}, Aftermath.RECOVERY)
    assert requests
    for index, request in enumerate(requests):
        for fault in _faults_of(request):
            for faults in _with_second_fault(scenario, index, fault):
                for aftermath in Aftermath:
                    _run(scenario, faults, aftermath)


def _faults_of(request):
    return Fault if isinstance(request, WRITES) else [Fault.REFUSED]


def _with_second_fault(scenario, first, fault):
    """Yield the pairs of faults that begin with ``fault`` at the request number ``first``."""
    requests = _run(scenario, {first: fault}, Aftermath.RECOVERY)
    for index, request in enumerate(requests[first + 1 :], first + 1):
        for second in _faults_of(request):
            yield {first: fault, index: second}
        # A refusal leaves no trace once its request was repeated. A commit in doubt does.
        if fault is Fault.REFUSED and type(request) is type(requests[first]):
            return


def _run(scenario, faults, aftermath):
    """Run and check one case, and return the requests of its call."""
    server = Server()
    peer = FaultyPeer(server)
    case, error = scenario(peer, Peer(server, "b", history=True)), None
    peer.fail(faults, aftermath)
    try:
        try:
            case.call.finish()
        except DistjobError as raised:
            error = raised
        requests = list(peer.requests)
        peer.recover()
        _check_answer(case, error, aftermath)
        if aftermath is not Aftermath.CLOSED_STORE:
            _check_cleanup(case, error, peer)
    except BaseException as failure:
        names = [type(request).__name__ for request in peer.requests]
        failure.add_note(f"{faults}, {aftermath}: {error!r} after {names}")
        raise
    finally:
        for call in server.calls:
            call.close()
    return requests


def _check_answer(case, error, aftermath):
    if error is None:
        # A grant ends with its session, which the client learns only from its next renewal.
        assert case.is_applied() or aftermath is Aftermath.ENDED_SESSION, "the change is missing"
        return
    if case.denies(error):
        assert not case.is_applied(), "the error denies a change that was applied"
    expected = {Aftermath.CLOSED_STORE: ClientClosed, Aftermath.ENDED_SESSION: LeaseLost}
    assert isinstance(error, (*case.errors, expected.get(aftermath, ())))


def _check_cleanup(case, error, peer):
    state = peer.state
    peer.store.now += TTL / 20  # the interval between two attempts of a cleanup
    peer.catch_up()
    if error is not None and case.after_error is not None:
        assert ("finished" if case.is_applied() else "undone") == case.after_error
    assert not any([state.window.places, state.locks._locks, state.session.in_doubt])
    assert not any([state.cleanup.pending, state.cleanup.in_flight])


def has_live_ticket(peer, *keys):
    """Return whether one of these records has a ticket of a live session of ``peer``."""
    records = [peer.store.record(key) for key in keys]
    tickets = [holder.ticket for record in records for holder in record.owners()]
    tickets += [ticket for record in records for ticket in record.queue]
    own = [ticket.session for ticket in tickets if ticket.owner == peer.state.owner]
    return any(peer.store.remaining(own).values())
