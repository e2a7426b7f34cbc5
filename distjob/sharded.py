"""`connect`, and the client of a store that has several shards: one `Client` in each that it uses.

A shard is a store of its own, with a session of its own: its loss costs the jobs that are on it,
and no others. Which shard has a VM is said by shards.py; what is done there is the client's.
"""

from __future__ import annotations

import builtins
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from os import PathLike
from typing import Any, Never, Self

from distjob import clock
from distjob.client import Client
from distjob.config import Settings, identities_of, load, open_backend
from distjob.config.hints import refuse_keywords
from distjob.drivers.arguments import hooks_of
from distjob.drivers.blocking import check_fork
from distjob.errors import BackendUnavailable, ClientClosed, DistjobError
from distjob.hooks import Hook
from distjob.lease import AsyncJobLease, Lease
from distjob.protocol.state import CLOSED
from distjob.protocol.status import JobStatus, VMStatus
from distjob.rules.jobs import AgentJobLike, AsyncJobLike, JobLike, OnOwnerLoss, OnOwnerLossLike
from distjob.rules.shards import shard_of
from distjob.store import Guarantees, Store
from distjob.validation import Seconds, check_vm


def check_placement(guarantees: Guarantees, expected: str) -> None:
    """Raise `BackendUnavailable` if a shard assigns VMs differently than the first one opened."""
    if guarantees.placement != expected:
        raise BackendUnavailable(
            f"the namespace was recreated with the placement {guarantees.placement!r} instead of"
            f" {expected!r}: connect again"
        )


class ShardedClient(Client):
    """A `Client` over several stores, of which each has its share of the VMs.

    A shard is connected to, and a session opened in it, when it is first used. Each method is that
    of the client there, and raises BackendUnavailable if that shard can't be reached; `list` and
    `orphans` ask all of them.
    """

    def __init__(self, shards: Sequence[Callable[[], Store]], **options: Any) -> None:
        """``shards``: what opens each store, in the order of their numbers; ``options``: as
        `Client` takes them, for the client of each.

        Connects to the first that can be reached, so that mistakes are told now. Raises
        BackendUnavailable if none can, and what else opening and `Client` raise.
        """
        self._opens = shards
        self._options = options
        self._clients: dict[int, Client] = {}
        self._locks = [threading.RLock() for _ in shards]  # a signal's handler comes in between
        self._failed = dict.fromkeys(range(len(shards)), (-inf, ""))
        """When it was last tried in vain to open each, and what was said."""
        self._shut = False
        self._pid = os.getpid()
        self._first = self._open_one()

    def _open_one(self) -> Client:
        for number in range(len(self._opens) - 1):
            try:
                return self._shard(number)
            except BackendUnavailable:
                continue  # its jobs are out of reach, those of the others are not
        return self._shard(len(self._opens) - 1)

    def _shard(self, number: int) -> Client:
        """The client of this shard, opened if it was not used yet.

        Who comes meanwhile waits, and fails with it: else each would try anew, after all before it.
        """
        check_fork(self._pid)
        came = clock.monotonic()
        with self._locks[number]:
            if self._shut:
                raise ClientClosed(CLOSED)
            if number not in self._clients:
                failed, why = self._failed[number]
                if failed > came:
                    raise BackendUnavailable(why)
                self._open(number)
            return self._clients[number]

    def _open(self, number: int) -> None:
        try:
            client = Client(self._opens[number](), **self._options)
        except BackendUnavailable as error:
            self._failed[number] = clock.monotonic(), str(error)
            raise
        if self._clients.setdefault(number, client) is not client:
            client.close()  # a handler has opened another meanwhile
        if self._shut:  # by a handler, which found nothing to close here
            self._clients[number].close()
            raise ClientClosed(CLOSED)

    def _of(self, vm: str) -> Client:
        placement = self.guarantees.placement
        client = self._shard(shard_of(check_vm(vm), len(self._opens), placement))
        check_placement(client.guarantees, placement)
        return client

    def _all(self) -> builtins.list[Client]:
        return [self._shard(number) for number in range(len(self._opens))]

    @property
    def guarantees(self) -> Guarantees:
        return self._first.guarantees

    def begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        there = self._of(vm)
        return there.begin(vm, job, agent=agent, api=api, wait=wait, hold=hold, cancel=cancel)

    def try_begin(
        self,
        vm: str,
        job: JobLike,
        *,
        agent: AgentJobLike | None = None,
        api: str = "",
        hold: Seconds | None = None,
    ) -> Lease | None:
        return self._of(vm).try_begin(vm, job, agent=agent, api=api, hold=hold)

    def begin_agent(
        self,
        vm: str,
        job: AgentJobLike,
        *,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        there = self._of(vm)
        return there.begin_agent(vm, job, api=api, wait=wait, hold=hold, cancel=cancel)

    def begin_async(
        self,
        vm: str,
        kind: AsyncJobLike,
        *,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.RELEASE,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> AsyncJobLease:
        return self._of(vm).begin_async(
            vm,
            kind,
            mask=mask,
            on_owner_loss=on_owner_loss,
            api=api,
            wait=wait,
            hold=hold,
            cancel=cancel,
        )

    def adopt(
        self, vm: str, kind: AsyncJobLike, *, ticket: str | None = None, api: str = ""
    ) -> AsyncJobLease:
        return self._of(vm).adopt(vm, kind, ticket=ticket, api=api)

    def abort(
        self,
        vm: str,
        *,
        ticket: str | None = None,
        reason: str = "",
        api: str = "",
        wait: Seconds | None = None,
    ) -> JobStatus:
        return self._of(vm).abort(vm, ticket=ticket, reason=reason, api=api, wait=wait)

    def discard(self, vm: str, *, ticket: str | None = None) -> JobStatus:
        return self._of(vm).discard(vm, ticket=ticket)

    def evict(self, vm: str, tickets: Iterable[str], *, reason: str = "") -> Sequence[JobStatus]:
        return self._of(vm).evict(vm, tickets, reason=reason)

    def status(self, vm: str) -> VMStatus:
        return self._of(vm).status(vm)

    def list(self) -> Sequence[VMStatus]:
        return by_name(found for client in self._all() for found in client.list())

    def orphans(self) -> Sequence[VMStatus]:
        return by_name(found for client in self._all() for found in client.orphans())

    def sweep(self) -> Sequence[VMStatus]:
        return by_name(found for client in self._all() for found in client.sweep())

    def close(self) -> None:
        if os.getpid() != self._pid:
            return
        for client in list(self._clients.values()):
            client._background.refuse_callback()  # noqa: SLF001  of the same family, and no user's business
        self._shut = True
        errors: list[DistjobError] = []
        left = [*range(len(self._opens))]
        try:
            while left:
                with self._locks[left[0]]:  # one that is being opened is closed, too
                    used = self._clients.get(left[0])
                try:
                    if used is not None:
                        used.close()
                except DistjobError as error:
                    errors.append(error)
                del left[0]
        finally:  # left by Ctrl-C, say: they would be renewed for as long as this process lives
            for client in [self._clients[number] for number in left if number in self._clients]:
                client._background.aside(client.close)  # noqa: SLF001
        if errors:
            raise errors[0]

    def __enter__(self) -> Self:
        check_fork(self._pid)
        if self._shut:
            raise ClientClosed(CLOSED)
        return self

    def __repr__(self) -> str:
        used = f"{len(self._clients)} of {len(self._opens)} shards in use"
        return f"<{type(self).__name__}, {used}: {self._first!r}>"


def by_name(found: Iterable[VMStatus]) -> builtins.list[VMStatus]:
    return sorted(found, key=lambda status: status.vm)


def connect(
    source: str | PathLike[str] | Mapping[str, Any] | Settings | None = None,
    *,
    hooks: Iterable[Hook] = (),
    **unknown: Never,
) -> Client:
    """Connect to a store. Returns the `Client` with which you begin jobs.

    ``source``: the path of a YAML file, a dict of the same shape, a store's URL (``redis://...``),
    loaded settings, or None. None is the file that the environment variable DISTJOB_CONFIG names;
    without it an SQLite file of this user's: /var/lib/distjob/jobs.db for root, else
    $XDG_STATE_HOME/distjob/jobs.db or ~/.local/state/distjob/jobs.db; the folder is made. See
    docs/reference/configuration.md. ``hooks``: are told what happens to this client's jobs, see
    `distjob.hooks`.

    If the store has several shards, this connects to the first that can be reached, and to each of
    the others when it is first used. Raises ConfigError (it names the file, the key and what would
    be right), BackendUnavailable (the store can't be reached now).
    """
    if unknown:
        refuse_keywords(unknown)
    settings = load(source)
    options = options_of(settings, hooks)
    if len(identities := identities_of(settings)) == 1:
        return Client(open_backend(settings), **options)
    opens = [partial(open_backend, settings, *shard) for shard in enumerate(identities)]
    return ShardedClient(opens, **options)


def options_of(settings: Settings, hooks: Iterable[Hook]) -> dict[str, Any]:
    """What the settings say of a client, as its arguments."""
    return {
        "controller": settings.controller,
        "ttl": settings.session.ttl,
        "wait": settings.job.wait,
        "max_queued": settings.job.max_queued,
        "hooks": hooks_of(hooks),
    }
