"""Requests to an etcd cluster: member selection, timeouts, authentication and failover.

A write that may have been applied is never resent, unless the caller marks it as idempotent. If
there are several members, one that has not responded yet gets a status request before it gets a
write: a lost status request is harmless, but a lost write has an unknown outcome.

This module knows nothing about keys or values. It can be used from many threads or tasks at once.
"""

from __future__ import annotations

import importlib.util
import logging
from collections.abc import Callable, Sequence
from typing import Any

from distjob._util.deadline import left
from distjob._util.extras import missing_extra
from distjob._util.redact import Secret
from distjob.backend._names import ClientResolver
from distjob.backend.credentials import current
from distjob.backend.greenlets import refuse
from distjob.backend.runtime import Runtime
from distjob.backend.sections import host_and_port
from distjob.backend.transport import stays_here, tls_context
from distjob.errors import ConfigError
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.channel import Http2Channel
from distjob_etcd.client.members import (
    AUTHENTICATE,
    RANGE,
    STATUS,
    TXN,
    GroupKey,
    Member,
    Metadata,
    shuffled,
)
from distjob_etcd.faults import NO_LEADER, PREFIX, EtcdError, Failure
from distjob_etcd.settings import EtcdRecipe, EtcdSettings

log = logging.getLogger("distjob.etcd")

_REQUIRE_LEADER: Metadata = (("hasleader", "true"),)
"""With this metadata, a member that has no leader rejects requests at once and ends its streams."""
_MIN_TIMEOUT = 0.005
"""Seconds. With less time left than this, trying another member is pointless."""


class Cluster:
    """Tries the members in turn until one responds, and keeps using that member."""

    def __init__(self, members: Sequence[Member], settings: EtcdSettings, runtime: Runtime) -> None:
        self.members = members
        self.timeout = settings.timeout
        """Timeout of one request in seconds, shared by all members that are tried."""
        self.secure: bool | None = settings.secure
        """Whether TLS is used; None if the user supplies the channels."""
        self.prefix = PREFIX
        """The key prefix on which the user's role needs permissions; for error messages."""
        self.on_failover: Callable[[Member], None] = lambda _: None
        """Called with the unresponsive member after switching to the next one."""
        self.revision = 0
        """The latest revision that a quorum has confirmed."""
        self.on_revision_drop: Callable[[], None] = lambda: None
        """Called when a quorum reports an earlier revision, as after a restore from backup."""
        self.runtime = runtime
        self._index = 0
        self._credentials = (settings.user, settings.password) if settings.user else None
        self._user_metadata: Callable[[], Metadata] = tuple
        self._token = ""
        self._login_lock = runtime.lock()

    @classmethod
    def from_settings(cls, settings: EtcdSettings, runtime: Runtime) -> Cluster:
        """Create the cluster's channels without sending anything.

        Raises:
            ConfigError: The TLS files or the user's channel cannot be used, or the process is
                patched by eventlet or gevent.
            StoreError: `grpc.aio` cannot be used in this forked process.
        """
        refuse("etcd", "eventlet", "gevent")
        if settings.ca_file or settings.cert_file:
            tls_context(settings, "etcd")  # only to validate the files
        recipe = settings if isinstance(settings, EtcdRecipe) else EtcdRecipe()
        names = shuffled(settings.names)  # so that clients spread over the members
        if recipe.client is None and recipe.make is None:
            members = [Member(name, Http2Channel(name, settings, runtime)) for name in names]
            return cls(members, settings, runtime)
        if importlib.util.find_spec("grpc") is None:
            raise ConfigError(missing_extra("an EtcdRecipe with make or client", "etcd"))
        from distjob_etcd.client import supplied  # imports grpcio

        if recipe.client is None and (make := recipe.make) is not None:
            members = [supplied.make_member(make, name, runtime) for name in names]
            cluster = cls(members, settings, runtime)
        else:
            member, metadata = supplied.wrap_user_client(recipe.client, runtime)
            cluster = cls([member], settings, runtime)
            cluster._user_metadata = metadata
        cluster.secure = None
        return cluster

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
        return self.members[self._index].name

    async def resolve_names(self) -> None:
        """Wait for the first name lookups, and select a member that has an address.

        Raises:
            StoreError: No name can be resolved.
        """
        if self.secure is None:  # the user's channels resolve their names themselves
            return
        hosts = [host_and_port(member.name, None, "endpoints") for member in self.members]
        found = await ClientResolver().first_resolved(
            hosts, self.timeout, self.runtime, "etcd.endpoints"
        )
        if not isinstance(found, int):
            raise found.fault(f"etcd at {','.join(sorted(m.name for m in self.members))}")
        self._index = found

    async def log_in(self, deadline: float, old_token: str = "") -> None:
        """Get a new auth token to replace ``old_token``, if a user is configured.

        Logs a warning if the server has authentication turned off.
        """
        if self._credentials is None:
            return
        async with self._login_lock:
            if self._token != old_token:  # another caller has already replaced it
                return
            user, password = (Secret(current(text)) for text in self._credentials)
            request = rpc.AuthenticateRequest(name=user, password=password)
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

        Raises:
            EtcdError: The request failed. ``applied`` says whether a write may have been applied.
        """
        idempotent = idempotent or not change
        deadline = deadline or self.deadline()
        untried, token_renewed, retried = len(self.members), False, False
        failures: list[tuple[Member, Failure]] = []
        in_doubt = False  # whether any attempt may have been applied
        while True:
            member, token, known = self.members[self._index], self._token, self.revision
            remaining = max(deadline - self.runtime.monotonic(), _MIN_TIMEOUT)
            per_member = remaining / untried
            # False means: only probe this member now, and send the write in the next iteration.
            sent = idempotent or member.responsive or untried == 1
            response: Any
            if not sent:
                response = await self._probe(member, per_member)
            else:
                metadata = self._request_metadata() if with_token else _REQUIRE_LEADER
                timeout = per_member if idempotent else remaining
                response = await member.channel.call(method, request, timeout, metadata, group_key)
            if not isinstance(response, Failure):
                member.responsive = True
                if sent and method in (RANGE, TXN):  # other methods do not involve a quorum
                    self._check_revision(known, response.header.revision)
                if sent:
                    return response
                continue
            failure = response
            in_doubt |= change and sent and not failure.unchanged
            if (
                sent
                and failure.stale_token
                and with_token
                and self._credentials
                and not token_renewed
            ):
                await self.log_in(deadline, token)
                token_renewed = True
                continue
            if failure.try_next_member:
                self.fail_over(member)
                failures.append((member, failure))
                untried -= 1
                safe_to_resend = idempotent or not in_doubt
                if (
                    safe_to_resend
                    and untried > 0
                    and deadline - self.runtime.monotonic() > _MIN_TIMEOUT
                ):
                    continue
                if not change and failure.disconnected and not retried:
                    # The connection was closing. Retry the read once on a new connection.
                    retried, untried = True, 1
                    continue
            if failure.before_send or failure.permanent:
                member, failure = _most_specific(failures)
            fault = failure.fault(member.name, change=change, prefix=self.prefix)
            fault.applied = "unknown" if in_doubt else "no"
            raise fault

    def current(self) -> tuple[Member, Metadata]:
        """Return the current member and the metadata for opening a stream to it."""
        return self.members[self._index], self._request_metadata()

    async def request_others(
        self, method: str, request: Any, deadline: float
    ) -> list[tuple[str, Any]]:
        """Send a request to every member except the current one.

        Returns:
            (address, response) for each member that responded before ``deadline``.
        """
        current_index, responses = self._index, []
        for index, member in enumerate(self.members):
            per_member = max(deadline - self.runtime.monotonic(), _MIN_TIMEOUT) / len(self.members)
            if index != current_index:
                response = await member.channel.call(
                    method, request, per_member, self._request_metadata()
                )
                if not isinstance(response, Failure):
                    responses.append((member.name, response))
        return responses

    async def status(self, member: Member, timeout: float) -> Any:
        """Return the status response of ``member``, or a `Failure`.

        The auth token is sent, because etcd 3.5.28 and later require a user for this call. Releases
        3.5.28 to 3.5.31 require root.
        """
        return await member.channel.call(
            STATUS, rpc.StatusRequest(), timeout, self._auth_metadata()
        )

    def fail_over(self, member: Member) -> None:
        """Mark ``member`` as unresponsive. If it is the current member, switch to the next."""
        member.responsive = False
        if self.members[self._index] is member and len(self.members) > 1:
            self._index = (self._index + 1) % len(self.members)
            log.info("etcd at %s does not answer; switching to %s", member.name, self.name)
            self.on_failover(member)

    async def close(self) -> None:
        """Close the channels that distjob created, which cancels their calls in flight."""
        for member in self.members:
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

    async def _probe(self, member: Member, timeout: float) -> Failure | None:
        """Check whether ``member`` can take a write. Return None if so, otherwise the `Failure`.

        A member that denies permission to read its status is reachable, which is enough: if it has
        no leader, it rejects the write.
        """
        response = await self.status(member, timeout)
        if isinstance(response, Failure):
            return response if response.try_next_member else None
        return None if response.leader else NO_LEADER

    def _request_metadata(self) -> Metadata:
        """Return the metadata of a normal request: the leader requirement and the auth token."""
        return (*_REQUIRE_LEADER, *self._auth_metadata())

    def _auth_metadata(self) -> Metadata:
        return (("token", self._token),) if self._token else self._user_metadata()


def _most_specific(failures: Sequence[tuple[Member, Failure]]) -> tuple[Member, Failure]:
    """Choose the failure to report after the last member was unreachable or refused the client.

    A wrong setting is reported in preference to an outage. It is permanent only if all members
    show one: otherwise the request can succeed as soon as another member is back.
    """
    wrong = [(member, failure) for member, failure in failures if failure.permanent]
    member, failure = (wrong or failures)[-1]
    return member, failure._replace(permanent=len(wrong) == len(failures))
