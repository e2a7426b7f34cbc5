"""Requests to an etcd cluster: member selection, timeouts, authentication and failover.

There are two kinds of request:

- A read, or a write that the caller marks as idempotent, may go to several members at once; see
  `distjob_etcd.client.race`.
- Any other write goes to one member at a time, and is never resent if it may have been applied. If
  there are several members, one that has not responded yet gets a status request first: a lost
  status request is harmless, but a lost write has an unknown outcome.

This module knows nothing about keys or values. It can be used from many threads or tasks at once.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

from distjob._util import clock
from distjob._util.deadline import PendingRenewal, left
from distjob._util.redact import Secret
from distjob.backend._net.names import ClientResolver
from distjob.backend.credentials import current
from distjob.backend.greenlets import refuse
from distjob.backend.runtime import Runtime
from distjob.backend.sections import host_and_port
from distjob.backend.transport import stays_here, tls_context
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.attempt import Attempt, AttemptResults
from distjob_etcd.client.channel import Http2Channel
from distjob_etcd.client.members import (
    AUTHENTICATE,
    FULL_TIMEOUT,
    MIN_TIMEOUT,
    RANGE,
    STATUS,
    TXN,
    GroupKey,
    Member,
    Metadata,
    NewResults,
    shuffled,
)
from distjob_etcd.client.race import Outcome, Race
from distjob_etcd.client.results import results_factory
from distjob_etcd.faults import EXPIRED, NO_LEADER, PREFIX, Applied, EtcdError, Failure
from distjob_etcd.settings import EtcdSettings, _WithClient

log = logging.getLogger("distjob.etcd")

_SWITCH_LOG_INTERVAL = 60.0
"""The minimum seconds between two lines at INFO about a switch of members."""

_REQUIRE_LEADER: Metadata = (("hasleader", "true"),)
"""With this metadata, a member that has no leader rejects requests at once and ends its streams."""
_SPARE_TIMEOUTS = 5
"""Timeouts after the last race for which the connections to the other members are reused."""
_REFRESH_INTERVAL = 10.0
"""Seconds between two uses of the auth token on the other members. etcd does not report its TTL."""


class Cluster:
    """Tries the members in turn until one responds, and keeps using that member."""

    def __init__(self, members: Sequence[Member], settings: EtcdSettings, runtime: Runtime) -> None:
        self.members = members
        self.timeout = settings.timeout
        """Timeout of one request in seconds, shared by all members that are tried."""
        self.secure: bool | None = settings.secure
        """Whether TLS is used; None if the user supplies the channel."""
        self.prefix = PREFIX
        """The key prefix on which the user's role needs permissions; for error messages."""
        self.on_failover: Callable[[Member], None] = lambda _: None
        """Called with the unresponsive member after switching to the next one."""
        self._quiet_until = 0.0
        """The time until which a switch of members is logged only at DEBUG."""
        self.revision = 0
        """The latest revision that a quorum has confirmed."""
        self.on_revision_drop: Callable[[], None] = lambda: None
        """Called when a quorum reports an earlier revision, as after a restore from backup."""
        self.runtime = runtime
        self.new_results = results_factory(runtime)
        self.member = members[0]
        """The current member, which gets every request first."""
        self._spares_expire_at = inf
        self._credentials = (settings.user, settings.password) if settings.user else None
        self._user_metadata: Callable[[], Metadata] = lambda: ()
        self._token = ""
        self._login_lock = runtime.lock()
        self._refreshes: dict[Member, Attempt] = {}
        self._refreshed_at = clock.monotonic()

    @classmethod
    def from_settings(cls, settings: EtcdSettings, runtime: Runtime) -> Cluster:
        """Create the cluster's channels without sending anything.

        Raises:
            ConfigError: The TLS files cannot be used, or the process is patched by eventlet or
                gevent.
            StoreError: `grpc.aio` cannot be used in this forked process.
        """
        refuse("etcd", "eventlet", "gevent")
        if settings.ca_file or settings.cert_file:
            tls_context(settings, "etcd")  # only to validate the files
        if not isinstance(settings, _WithClient):
            names = shuffled(settings.names)  # so that clients spread over the members
            members = [Member(name, Http2Channel(name, settings, runtime)) for name in names]
            return cls(members, settings, runtime)
        from distjob_etcd.client import supplied  # imports grpcio

        member, metadata = supplied.wrap_user_client(settings.client)
        cluster = cls([member], settings, runtime)
        cluster._user_metadata = metadata
        cluster.secure = None
        return cluster

    def without_client(self, settings: EtcdSettings) -> Cluster:
        """Return a cluster on distjob's own channels, with the auth token of the user's client."""
        members = [
            Member(name, Http2Channel(name, settings, self.runtime)) for name in settings.names
        ]
        direct = Cluster(members, settings, self.runtime)
        direct.prefix, direct._user_metadata = self.prefix, self._user_metadata
        return direct

    @property
    def is_local(self) -> bool:
        """Whether all members are on this host."""
        return all(stays_here(member.name.rpartition(":")[0]) for member in self.members)

    def deadline(self) -> float:
        """Return the monotonic deadline for a request that starts now."""
        return self.runtime.monotonic() + left(self.timeout)  # capped by the caller's deadline

    @property
    def name(self) -> str:
        """The address of the current member, for messages."""
        return self.member.name

    async def resolve_names(self) -> None:
        """Wait for the first name lookups, and select a member that has an address.

        Raises:
            StoreError: No name can be resolved.
        """
        if self.secure is None:  # the user's channel resolves its name itself
            return
        hosts = [host_and_port(member.name, None, "endpoints") for member in self.members]
        found = await ClientResolver().first_resolved(
            hosts, self.timeout, self.runtime, "etcd.endpoints"
        )
        if not isinstance(found, int):
            raise found.fault(f"etcd at {','.join(sorted(m.name for m in self.members))}")
        self.member = self.members[found]

    async def log_in(self, deadline: float, old_token: str = "") -> None:
        """Get a new auth token to replace ``old_token``, if a user is configured.

        Logs a warning if the server has authentication turned off.
        """
        if self._credentials is None:
            return
        async with self._login_lock:
            if self._token != old_token:  # another caller has already replaced it
                return
            request = self._login_request()
            try:
                response = await self.request(
                    AUTHENTICATE, request, deadline=deadline, with_token=False
                )
            except EtcdError as fault:
                if not fault.failure.auth_off:
                    raise
                log.warning("etcd at %s has authentication off; etcd.user is ignored", self.name)
                return
            self._token = Secret(response.token)

    def refresh_token(self) -> None:
        """Keep the auth token valid on the other members. Call this regularly; it never waits.

        Each member expires a token that it has not seen for ``--auth-token-ttl``. Its refusal would
        win a race on a slow disk, where a login, which is a write, takes too long.
        """
        if not self._token:
            return
        if is_due := clock.monotonic() - self._refreshed_at >= _REFRESH_INTERVAL:
            self._refreshed_at = clock.monotonic()
        for member in self.members:
            attempt = self._refreshes.pop(member, None)  # so that no other thread resumes it
            if attempt is not None and attempt.poll() is None:
                self._refreshes[member] = attempt
            elif is_due and member is not self.member:
                attempt = Attempt(self._refresh_on(member))
                if attempt.poll() is None:
                    self._refreshes[member] = attempt

    async def _refresh_on(self, member: Member) -> Any:
        """Use the auth token on ``member``, and replace it if refused, as after a restart."""
        call = partial(member.channel.call, new_results=partial(AttemptResults, lambda: None))
        token, read = self._token, rpc.RangeRequest(key=self.prefix.encode(), count_only=True)
        result = await call(RANGE, read, self.timeout, self._request_metadata())
        if isinstance(result, Failure) and result.stale_token and self._token == token:
            result = await call(AUTHENTICATE, self._login_request(), self.timeout, _REQUIRE_LEADER)
            if not isinstance(result, Failure) and self._token == token:
                self._token = Secret(result.token)
        return result

    async def request(
        self,
        method: str,
        request: Any,
        *,
        change: bool = False,
        idempotent: bool = False,
        deadline: float = 0.0,
        with_token: bool = True,
        group_key: GroupKey | None = None,
        renewal: PendingRenewal | None = None,
    ) -> Any:
        """Send a request, with failover to other members where that is safe, and return the
        response.

        Args:
            method: The gRPC method path, such as `TXN`.
            request: The protobuf request.
            change: Whether this is a write. A write is not resent if it may have been applied.
            idempotent: Whether the write may be resent anyway.
            deadline: Monotonic time at which to give up. Default: `timeout` from now.
            with_token: Whether to send the auth token.
            group_key: Lets a transaction share a request with concurrent ones.
            renewal: Lets a read outlast ``deadline``.

        Raises:
            EtcdError: The request failed. ``applied`` says whether a write may have been applied.
        """
        deadline = deadline or self.deadline()
        # Any attempt may supply the response, so compare with the revision before the first one.
        known = self.revision
        may_log_in = with_token and self._credentials is not None
        applied: Applied = "no"
        while True:
            token = self._token
            metadata = (*_REQUIRE_LEADER, *self._auth_metadata()) if with_token else _REQUIRE_LEADER
            if not change:
                outcome = await self._read(method, request, metadata, deadline, renewal)
            elif idempotent:
                outcome = await self._race(method, request, metadata, deadline)
            else:
                outcome = await self._send_once(method, request, metadata, deadline, group_key)
            member, result = outcome.member, outcome.result

            if not isinstance(result, Failure):
                if method in (RANGE, TXN):  # other methods do not involve a quorum
                    self._check_revision(known, result.header.revision)
                return result
            if change and outcome.in_doubt:
                applied = "unknown"
            try:
                if not (result.stale_token and may_log_in):
                    raise result.fault(member.name, change=change, prefix=self.prefix)
                # The refusal may have used up the time, so the login and the repeat get their own.
                await self.log_in(self.deadline(), token)
            except EtcdError as fault:
                fault.applied = applied
                raise
            deadline, may_log_in = max(deadline, self.deadline()), False

    async def _read(
        self,
        method: str,
        request: Any,
        metadata: Metadata,
        deadline: float,
        renewal: PendingRenewal | None,
    ) -> Outcome:
        """Send a read. If its connection was closing, repeat it once on a new connection."""
        outcome = await self._race(method, request, metadata, deadline, renewal)
        disconnected = isinstance(outcome.result, Failure) and outcome.result.disconnected
        if disconnected and deadline - clock.monotonic() > MIN_TIMEOUT:
            return await self._race(method, request, metadata, deadline, renewal)
        return outcome

    async def _race(
        self,
        method: str,
        request: Any,
        metadata: Metadata,
        deadline: float,
        renewal: PendingRenewal | None = None,
    ) -> Outcome:
        """Send a request that is safe to repeat to as many members as it takes."""
        if len(self.members) == 1 and renewal is None:  # there is no second attempt to wait for
            return await self._send_once(method, request, metadata, deadline)
        self._close_spare_connections()

        async def send(member: Member, timeout: float, new_results: NewResults) -> Any:
            return await member.channel.call(
                method, request, timeout, metadata, new_results=new_results
            )

        return await Race(self, send, deadline, rate_limited=method == TXN, renewal=renewal).run()

    async def _send_once(
        self,
        method: str,
        request: Any,
        metadata: Metadata,
        deadline: float,
        group_key: GroupKey | None = None,
    ) -> Outcome:
        """Send a request to one member at a time, so that it is executed at most once."""
        result: Any = EXPIRED
        member = self.member
        for _ in self.members:
            member = self.member
            if not member.responsive and len(self.members) > 1:
                self._close_spare_connections()
                probed = await Race(self, self._probe, deadline, rate_limited=True).run()
                member = probed.member
                if isinstance(probed.result, Failure):
                    return Outcome(member, probed.result)
            if (timeout := deadline - clock.monotonic()) <= MIN_TIMEOUT:
                return Outcome(member, EXPIRED)
            result = await member.channel.call(method, request, timeout, metadata, group_key)
            if not isinstance(result, Failure):
                return Outcome(member, result)
            if not result.try_next_member:  # every member would reject it
                break
            timed_out = deadline - clock.monotonic() <= MIN_TIMEOUT
            if timed_out and not self.is_full_timeout(timeout):  # the member may be healthy
                break
            self.fail_over(member)
            if timed_out or not result.unchanged:
                break
        return Outcome(member, result, in_doubt=not result.unchanged)

    def in_order(self) -> list[Member]:
        """Return the members in the order in which they are asked, from the current one on."""
        index = self.members.index(self.member)
        return [*self.members[index:], *self.members[:index]]

    def is_full_timeout(self, seconds: float) -> bool:
        """Return whether a healthy member must answer within ``seconds``."""
        return seconds >= FULL_TIMEOUT * self.timeout

    def keep_spare_connections(self) -> None:
        """Note that another member than the current one was in use, and may soon be again."""
        self._spares_expire_at = clock.monotonic() + _SPARE_TIMEOUTS * self.timeout

    def _close_spare_connections(self) -> None:
        """Close the connections that earlier races have left idle.

        No renewal keeps them alive, so a firewall could drop them before a failover needs them.
        """
        if clock.monotonic() >= self._spares_expire_at:
            self._spares_expire_at = inf
            for member in self.in_order()[1:]:
                member.responsive = False
                member.channel.retire()

    def current(self) -> tuple[Member, Metadata]:
        """Return the current member and the metadata for opening a stream to it."""
        return self.member, self._request_metadata()

    async def request_others(
        self, method: str, request: Any, deadline: float
    ) -> list[tuple[str, Any]]:
        """Send a request to every member except the current one.

        Returns:
            (address, response) for each member that responded before ``deadline``.
        """
        current_member, responses = self.member, []
        self.keep_spare_connections()
        for member in self.members:
            per_member = max(deadline - self.runtime.monotonic(), MIN_TIMEOUT) / len(self.members)
            if member is not current_member:
                response = await member.channel.call(
                    method, request, per_member, self._request_metadata()
                )
                if not isinstance(response, Failure):
                    responses.append((member.name, response))
        return responses

    async def status(
        self, member: Member, timeout: float, new_results: NewResults | None = None
    ) -> Any:
        """Return the status response of ``member``, or a `Failure`.

        The auth token is sent, because etcd 3.5.28 and later require a user for this call. Releases
        3.5.28 to 3.5.31 require root.
        """
        return await member.channel.call(
            STATUS, rpc.StatusRequest(), timeout, self._auth_metadata(), new_results=new_results
        )

    def fail_over(self, member: Member, to: Member | None = None) -> None:
        """Mark ``member`` as unresponsive. If it is current, switch ``to`` another, or the next."""
        member.responsive = False
        if self.member is member and len(self.members) > 1:
            self.member = to or self.members[(self.members.index(member) + 1) % len(self.members)]
            self.keep_spare_connections()
            level, now = logging.DEBUG, self.runtime.monotonic()
            if now >= self._quiet_until:  # while all members are down, every retry switches
                level, self._quiet_until = logging.INFO, now + _SWITCH_LOG_INTERVAL
            log.log(level, "etcd at %s does not answer; switching to %s", member.name, self.name)
            self.on_failover(member)

    async def close(self) -> None:
        """Close the channels that distjob created, which cancels their calls in flight."""
        for member in self.members:
            if attempt := self._refreshes.pop(member, None):
                attempt.cancel()
            await member.channel.close()

    def _check_revision(self, known: int, revision: int) -> None:
        """Record the ``revision`` of a response, and detect a revision that went backwards.

        ``known`` is the latest revision at the time the request was sent. Concurrent responses can
        arrive out of order, so only a revision below that one counts as a drop.
        """
        if revision >= min(known, self.revision):
            self.revision = max(self.revision, revision)
            return
        log.warning(
            "the revision of etcd at %s went back from %d to %d, so all leases are lost. Was it "
            "restored from a backup while controllers were running?",
            self.name,
            known,
            revision,
        )
        self.revision = revision
        self.on_revision_drop()

    async def _probe(
        self, member: Member, timeout: float, new_results: NewResults
    ) -> Failure | bool:
        """Check whether ``member`` can take a write. Return True if so, otherwise the `Failure`.

        A member that denies permission to read its status is reachable, which is enough: if it has
        no leader, it rejects the write.
        """
        response = await self.status(member, timeout, new_results)
        if isinstance(response, Failure):
            return response if response.try_next_member else True
        return True if response.leader else NO_LEADER

    def _login_request(self) -> rpc.AuthenticateRequest:
        user, password = (Secret(current(text)) for text in self._credentials or ("", ""))
        return rpc.AuthenticateRequest(name=user, password=password)

    def _request_metadata(self) -> Metadata:
        """Return the metadata of a normal request: the leader requirement and the auth token."""
        return (*_REQUIRE_LEADER, *self._auth_metadata())

    def _auth_metadata(self) -> Metadata:
        return (("token", self._token),) if self._token else self._user_metadata()
