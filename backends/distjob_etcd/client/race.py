"""A request that is safe to repeat: members are asked in turn, and the first answer wins.

A timeout cannot tell a slow member from a frozen one. So the current member gets a head start (a
*turn*, which is the request's time divided by the number of members), and then the next one is
asked too. The earlier attempts stay open. This is also known as a hedged request.

- **A race ends with its request.** A late response is never the answer to a later request, whose
  caller would count a lease's TTL from too late a time.
- **Slowness alone is no reason to leave a member.** It must fail, or another must overtake it.
- **A race adds little load.** Of all the requests of jobs, only one per turn goes to each further
  member. The others follow if that one makes the client switch.
- **A renewal's quorum read can last for several rounds**, of one timeout each. Every round asks all
  members again, because an election drops requests without an answer.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from distjob._util import clock
from distjob._util.deadline import PendingRenewal, left
from distjob_etcd.client.attempt import Attempt, AttemptResults
from distjob_etcd.client.members import MIN_TIMEOUT, Member, NewResults
from distjob_etcd.faults import CANCELLED, EXPIRED, Code, Failure, no_reply

if TYPE_CHECKING:
    from distjob_etcd.client.cluster import Cluster

Send: TypeAlias = Callable[[Member, float, NewResults], Coroutine[Any, Any, Any]]
"""Calls a member with a timeout; see `distjob_etcd.client.members.Channel.call`."""

_MIN_TURN = 0.2
"""Seconds below which a caller's deadline does not shorten a turn, so that jitter wins no race."""
_CHECK_INTERVAL = 0.05
"""Seconds between two checks of `PendingRenewal.is_needed`."""


class Outcome(msgspec.Struct, frozen=True):
    """The end of a request: the response or `Failure`, and the member that it came from."""

    member: Member
    result: Any
    in_doubt: bool = False
    """After a failure: whether any member may have executed the request, or may still do so."""


class Race:
    """The attempts of one request.

    Args:
        cluster: Has the members, and is told which of them to leave.
        send: Makes one attempt.
        deadline: The monotonic time at which the first round ends.
        rate_limited: Whether jobs make this request, so that there can be thousands at once.
        renewal: Allows further rounds.
    """

    def __init__(
        self,
        cluster: Cluster,
        send: Send,
        deadline: float,
        *,
        rate_limited: bool,
        renewal: PendingRenewal | None = None,
    ) -> None:
        now, size = clock.monotonic(), len(cluster.members)
        self._cluster = cluster
        self._send = send
        self._rate_limited = rate_limited
        self._renewal = renewal
        self._started_at = now
        self._deadline = deadline
        self._next_round = inf
        if renewal is not None and (last := now + left(renewal.deadline - now)) > deadline:
            self._deadline, self._next_round = last, deadline
        self._turn = max((deadline - now) / size, min(_MIN_TURN, cluster.timeout / size))
        self._next_turn = now
        self._unasked = cluster.in_order()
        self._open: dict[Attempt, Member] = {}
        """The attempts without a result, the oldest first."""
        self._failures: dict[Member, Failure] = {}
        self._in_doubt = False
        self._wakeups = cluster.new_results()

    async def run(self) -> Outcome:
        """Return the first answer of etcd, which may be a rejection, or else the best failure."""
        try:
            while (outcome := self._collect()) is None:
                now = clock.monotonic()
                has_time = self._deadline - now > MIN_TIMEOUT
                if not self._open and not (has_time and self._unasked):
                    return self._give_up()
                if self._renewal is not None and not self._renewal.is_needed():
                    return Outcome(self._cluster.member, CANCELLED, in_doubt=True)
                if not has_time:  # the open attempts are about to report their own timeouts
                    self._next_turn = self._next_round = inf
                if now >= self._next_round:
                    self._begin_round(now)
                elif now >= self._next_turn:
                    self._take_turn(now)
                else:
                    await self._wait(now)
            return outcome
        finally:
            for attempt in self._open:
                attempt.cancel()

    async def _wait(self, now: float) -> None:
        """Wait until a result arrives or something is due."""
        due = min(self._next_turn, self._next_round, *(attempt.poll_at for attempt in self._open))
        longest = self._cluster.timeout if self._renewal is None else _CHECK_INTERVAL
        await self._wakeups.get(max(0.0, min(due - now, longest)))

    def _take_turn(self, now: float) -> None:
        """Ask one more member, or decide when to consider that again."""
        current, pause = self._cluster.member, self._turn / 4
        if not self._unasked:
            # While one member hangs, those that failed may recover, as after an election.
            self._unasked = [m for m in self._cluster.in_order() if m not in self._open.values()]
            self._next_turn = now + pause if self._unasked else inf
        elif current in self._unasked:
            # This is the first attempt, or the client has switched members since.
            self._ask(current, now)
        elif not (self._rate_limited and self._open):
            # The request is rare, or it replaces attempts that have all failed.
            self._ask(self._unasked[0], now)
        elif now - self._unasked[0].raced_at >= self._turn:
            # This request finds out for all others whether the next member is faster.
            self._unasked[0].raced_at = now
            self._ask(self._unasked[0], now)
        else:
            self._next_turn = now + pause

    def _ask(self, member: Member, now: float) -> None:
        """Open an attempt on ``member``, and begin its turn."""
        if member is not self._cluster.member:
            self._cluster.keep_spare_connections()
        self._unasked.remove(member)
        self._next_turn = now + self._turn
        new_results = partial(AttemptResults, partial(self._wakeups.put, b""))
        self._open[Attempt(self._send(member, self._deadline - now, new_results))] = member

    def _begin_round(self, now: float) -> None:
        """Report that a timeout has passed, and prepare to ask all members again."""
        cluster = self._cluster
        if self._renewal is not None:
            failure = no_reply(now - self._started_at)
            self._renewal.on_timeout(failure.fault(cluster.name, change=False))
        for member in cluster.members:
            attempts = [attempt for attempt, asked in self._open.items() if asked is member]
            if attempts and member is cluster.member:  # the others have had less than a timeout
                member.channel.retire(silent_since=attempts[-1].started_at)
            # A slow member answers the oldest attempt first, and a recovered one the latest.
            for attempt in attempts[1:-1]:
                attempt.cancel()
                del self._open[attempt]
        self._unasked = cluster.in_order()
        self._next_turn, self._next_round = now, now + cluster.timeout

    def _collect(self) -> Outcome | None:
        """Handle the results that have arrived. Return the outcome if one of them decides it."""
        for attempt, member in list(self._open.items()):
            if (result := attempt.poll()) is None:
                continue
            del self._open[attempt]
            if isinstance(result, Failure):
                self._in_doubt |= not result.unchanged
                if result.try_next_member:
                    self._note_failure(member, result, attempt)
                    continue
            # A rejection is an answer too, however late: every member would say the same.
            self._note_winner(member, attempt)
            return Outcome(member, result, self._in_doubt or bool(self._open))
        return None

    def _note_failure(self, member: Member, failure: Failure, attempt: Attempt) -> None:
        self._failures[member] = failure
        self._next_turn = now = clock.monotonic()
        if self._deadline - now > MIN_TIMEOUT:
            self._cluster.fail_over(member)
        elif self._cluster.is_full_timeout(now - attempt.started_at):
            member.responsive = False  # no member has done better, so the client stays

    def _note_winner(self, winner: Member, winning: Attempt) -> None:
        """Leave the members that ``winner`` has overtaken."""
        winner.responsive = True
        for attempt, member in self._open.items():
            if member is not winner and attempt.started_at < winning.started_at:
                self._cluster.fail_over(member, to=winner)
                member.channel.retire(silent_since=attempt.started_at)
        for member in self._failures:  # a late failure can select a member that failed earlier
            if member is not winner:
                self._cluster.fail_over(member, to=winner)

    def _give_up(self) -> Outcome:
        """Choose the failure to report after no member has answered."""
        failures = list(self._failures.items())
        if not failures:
            return Outcome(self._cluster.member, EXPIRED)
        reached = [(m, f) for m, f in failures if not f.before_send and not f.permanent]
        timed_out = [(m, f) for m, f in reached if f.code is Code.DEADLINE_EXCEEDED]
        rejected = [(m, f) for m, f in reached if f.rejected]
        wrong = [(m, f) for m, f in failures if f.permanent]
        # A wrong setting or etcd's own words, such as "no leader", say more than silence.
        member, failure = (wrong or rejected or timed_out or reached or failures)[0]
        # Unless all members show a wrong setting, the request can succeed when another is back.
        failure = failure._replace(permanent=len(wrong) == len(failures))
        return Outcome(member, failure, self._in_doubt)
