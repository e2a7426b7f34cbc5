"""The verbs on etcd, as `distjob.backend.source.Source` says.

Each is one request, but for opening a session (a lease, then its key) and renewing it (and seeing
that it was renewed). What is asked, and how answers are read, is in `distjob_etcd.layout` and
`distjob_etcd.commit`.

**A revision never falls**, unless the cluster was restored from a backup, or wiped, under living
controllers: then what was granted since the backup is forgotten, and all sessions that are open
here are taken for lost, though their keys may be in the backup.

**Every read includes the identity of the namespace**, because gRPC reconnects without notice. A
write needs no such check: it depends on the session's key, which no other cluster has.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress

from distjob.backend.identity import Identity, WrongStore
from distjob.backend.migration import OldLayout
from distjob.backend.settling import Numbers
from distjob.backend.source import Fault, Feed
from distjob.clock import wall
from distjob.errors import RecordError
from distjob.store import Ended, Entry, Gone, Guarantees, Reply, Settled, Stale, Versioned, Void
from distjob_etcd import quota
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import GRANT, KEEP_ALIVE, RANGE, REVOKE, TXN
from distjob_etcd.commit import Commit, Line, OldKeyExists, number_in, settled, settling
from distjob_etcd.faults import EtcdFault
from distjob_etcd.feed import EtcdFeed
from distjob_etcd.layout import (
    FORMAT,
    LARGEST_ASKED,
    LAYOUT_1,
    MIGRATING,
    Layout,
    lease_of,
    new_lease,
    seconds_left,
    session_id,
)
from distjob_etcd.migration import move_record

_RENEWALS = 3
"""Tries to renew a session while leaders come and go."""
_PAGE = 500
"""VMs read at a time."""


class EtcdSource:
    """One client's, by the channels of ``cluster``, which are given up in the end."""

    def __init__(
        self, cluster: Cluster, layout: Layout, guarantees: Guarantees, identity: Identity
    ) -> None:
        self._identity = identity
        self.cluster = cluster
        self.guarantees = guarantees
        self._layout = layout
        self._name = secrets.token_hex(8)
        self._feed = EtcdFeed(cluster, layout, self._name)
        self._numbers = Numbers()
        self._page = _PAGE
        self._own: set[str] = set()
        """Sessions that were opened here."""
        self._lost: set[str] = set()
        """Of these, the sessions that a falling revision has cost us."""
        self._fallen = 0
        """The base of versions that are later than etcd knows; 0: there are none."""
        cluster.fell = self._fall

    async def open(self, ttl: float, owner: str) -> str:
        for lost in list(self._lost):
            await self.end(lost)
        if self._fallen:
            await self._identify()
            await self._rise()
        # A lease whose grant or key is not answered for is renewed by nobody, and ends.
        lease = new_lease()
        grant = rpc.LeaseGrantRequest(ID=lease, TTL=max(1, math.ceil(ttl)))
        await self.cluster.ask(GRANT, grant, change=True)
        session = session_id(self._name, lease, ttl)
        enter = self._layout.enter(session, owner)
        entered = await self.cluster.ask(TXN, enter, change=True)
        try:
            if not entered.succeeded:  # somebody has removed the namespace
                await self._identify()
                await agree(self.cluster, self._layout, self.cluster.until())
                entered = await self.cluster.ask(TXN, enter, change=True)
            if entered.succeeded:
                with self._same_store():
                    _check_identity(self.cluster, self._identity, entered)
        except WrongStore:
            with suppress(Fault):  # otherwise the lease expires
                await self.end(session)
            raise
        _check_agreed(self.cluster, self._layout, entered)
        self._own.add(session)
        if self._fallen:  # as this answer has told: the next session has versions that rise
            await self.end(session)
            raise Fault(f"etcd at {self.cluster.name}: its revision has fallen, try again")
        return session

    async def renew(self, session: str) -> bool | Void:
        """A leader that was cut off renews leases until it notices, and the new one does not know.

        So what counts is a renewal after which a majority, asked for the session's key, still was
        in the term in which the lease was renewed: no other leader can have been elected before.
        """
        if not (lease := lease_of(session)):
            return False
        until = self.cluster.until()
        for _ in range(_RENEWALS):
            renewed = await self.cluster.ask(
                KEEP_ALIVE,
                rpc.LeaseKeepAliveRequest(ID=lease),
                change=True,
                again=True,
                until=until,
            )
            found = await self.cluster.ask(RANGE, self._layout.exists(session), until=until)
            if session in self._lost:
                await self.end(session)
                return Void("etcd's revision has fallen, as when a backup is restored")
            if not found.kvs or found.kvs[0].lease != lease:
                self._forget(session)
                return False
            # The lease of a key that exists is not over: a TTL of 0 is a leader's that lags behind.
            if renewed.TTL > 0 and renewed.header.raft_term == found.header.raft_term:
                return True
        msg = f"etcd at {self.cluster.name}: leaders change"
        raise Fault(msg, "it is unknown if the session was renewed", made="unknown")

    async def end(self, session: str) -> None:
        if lease := lease_of(session):
            await revoke(self.cluster, lease, self.cluster.until())
        self._forget(session)

    async def settle(self, session: str) -> None:
        """By the session's number, see `distjob_etcd.commit`: what was sent before names an older.

        One that another settling has raised already is as good. It writes, so that etcd without
        space refuses it: what was in doubt stays so until there is space.
        """
        number = self._numbers.of(session)
        request = settling(self._layout, session, number)
        answer = await self.cluster.ask(TXN, request, change=True, again=True)
        self._numbers.learn(session, settled(answer, number))

    async def read(self, vm: str) -> Versioned:
        [found] = await self._read(self._layout.held(vm))
        return self._layout.versioned(found.kvs)

    async def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        if author in self._lost:
            return Gone(frozenset({author}))
        number, until = self._numbers.of(author), self.cluster.until()
        commit = Commit(self._layout, vm, expected, value, author, wake, number)
        try:
            answer = await self.cluster.ask(TXN, commit.request(), change=True, until=until)
        except EtcdFault as fault:
            if fault.failure.full:
                return await quota.seen(self.cluster, commit, fault, until)
            if not fault.failure.request_too_large:
                raise
            size = 0 if value is None else len(value)
            msg = f"VM {vm!r}, record of {size} bytes, {len(wake)} to wake: {fault}"
            raise RecordError(msg, too_large=True) from fault
        if author in self._lost:  # whatever came of it: nobody counts on it any more
            return Gone(frozenset({author}))
        try:
            reply = commit.reply(answer)
        except OldKeyExists:
            await move_record(self.cluster, self._layout, vm)
            current = await self.read(vm)
            return Stale(version=current.version, value=current.value)
        if isinstance(reply, Settled):
            self._numbers.learn(author, number_in(answer))
        return reply

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        if author in self._lost:
            return Gone(frozenset({author}))
        written = Line(self._layout, vm, line, author, self._numbers.of(author))
        answer = await self.cluster.ask(TXN, written.request(), change=True)
        reply = written.reply(answer)
        if isinstance(reply, Settled):
            self._numbers.learn(author, number_in(answer))
        return reply

    async def remaining(self, sessions: Collection[str]) -> Mapping[str, float]:
        """The TTL of each that lives: their end is told."""
        self._feed.watch(sessions)  # before they are asked for: no end falls in between
        left: dict[str, float] = {}
        asked = list(dict.fromkeys(sessions))
        for start in range(0, len(asked), LARGEST_ASKED):
            some = asked[start : start + LARGEST_ASKED]
            answers = await self._read(*map(self._layout.exists, some))
            for session, found in zip(some, answers, strict=True):
                left[session] = seconds_left(session, found)
        self._feed.unwatch([session for session, seconds in left.items() if not seconds])
        return left

    async def scan(self) -> AsyncIterator[Entry]:
        start, more = self._layout.vms, True
        while more:
            try:
                [found] = await self._read(self._layout.page(start, self._page))
            except EtcdFault as fault:
                if not fault.failure.answer_too_large or self._page == 1:
                    raise
                self._page = max(1, self._page // 4)  # a channel of the user's has its limits
                continue
            kvs, more = list(found.kvs), found.more
            if more:  # the last VM may go on, but the next page is of another moment
                first, end = self._layout.around(kvs[-1].key)
                start, kvs = first, [kv for kv in kvs if kv.key < first]
                if not kvs:  # it fills the page
                    asked = rpc.RangeRequest(key=first, range_end=end)
                    start, kvs = end, list((await self._read(asked))[0].kvs)
            for vm, some in self._layout.by_vm(kvs):
                if some[0].key == self._layout.vm_key(vm):  # else somebody else has put it
                    yield vm, self._layout.versioned(some)

    async def feeds(self) -> Collection[Feed]:
        return (self._feed,)

    async def let_go(self) -> None:
        await self.cluster.close()

    async def _read(self, *ranges: rpc.RangeRequest) -> list[rpc.RangeResponse]:
        """Read ``ranges`` in one step. Raises `Fault`, also if another store has answered."""
        answer = await self.cluster.ask(TXN, self._layout.identified(*ranges))
        with self._same_store():
            _check_identity(self.cluster, self._identity, answer)
        return [one.response_range for one in answer.responses[1:]]

    async def _identify(self) -> None:
        with self._same_store():
            await identify(self.cluster, self._layout, self._identity, self.cluster.until())

    @contextmanager
    def _same_store(self) -> Iterator[None]:
        """Do not take the lower revision of another store for a restored backup of this one."""
        try:
            yield
        except WrongStore:
            self._fallen = 0
            raise

    async def _rise(self) -> None:
        """Else tokens would repeat, and a guard take the old holder for the new one."""
        found = await self.cluster.ask(RANGE, self._layout.agreement())
        if request := self._layout.rise(found, self._fallen, now()):
            await self.cluster.ask(TXN, request, change=True, again=True)
        self._fallen = 0

    def _fall(self) -> None:
        """The revision has fallen."""
        self._fallen = max(self._fallen, self._layout.base)
        lost = set(self._own)  # to which others add
        self._lost |= lost
        self._feed.tell([(session, Ended(session)) for session in lost])

    def _forget(self, session: str) -> None:
        """``session`` has ended."""
        self._numbers.learn(session, 0)
        self._own.discard(session)
        self._lost.discard(session)


def now() -> int:
    """A new base: microseconds since 1970."""
    return round(wall() * 1e6)


async def revoke(cluster: Cluster, lease: int, until: float) -> None:
    """End a lease, unless it has ended by itself. Raises `Fault`."""
    request = rpc.LeaseRevokeRequest(ID=lease)
    try:
        await cluster.ask(REVOKE, request, change=True, again=True, until=until)
    except EtcdFault as fault:
        if not fault.failure.lease_ended:
            raise


async def identify(cluster: Cluster, layout: Layout, identity: Identity, until: float) -> None:
    """Check the namespace's identity, after writing it if that is allowed. Raises `Fault`."""
    answer = await cluster.ask(TXN, layout.identified(), until=until)
    missing = not answer.responses[0].response_range.kvs
    if (proposal := identity.proposal()) and (missing or identity.overwrites):
        claim = layout.claim(proposal, overwrite=identity.overwrites)
        await cluster.ask(TXN, claim, change=True, again=True, until=until)
        answer = await cluster.ask(TXN, layout.identified(), until=until)
    _check_identity(cluster, identity, answer)


def _check_identity(cluster: Cluster, identity: Identity, answer: rpc.TxnResponse) -> None:
    """Check the identity that the first operation of a transaction has read."""
    found = answer.responses[0].response_range.kvs
    identity.check(found[0].value if found else None, f"etcd at {cluster.name}")


async def agree(cluster: Cluster, layout: Layout, until: float) -> None:
    """Make the namespace, if nobody has, and learn its base. Raises `Fault`."""
    asked = layout.agree(now())
    answer = await cluster.ask(TXN, asked, change=True, again=True, until=until)
    _check_agreed(cluster, layout, answer)


async def compare(cluster: Cluster, layout: Layout, until: float) -> None:
    """Refuse endpoints of several clusters, by the base that each has. Raises `Fault`.

    Servers that were started side by side, and know nothing of each other, even have the same
    cluster id. Clients that use different ones would all be granted the same job.
    """
    name = cluster.name
    for other, found in await cluster.others(RANGE, layout.agreement(), until):
        if not layout.same(found):
            msg = f"etcd at {name} and at {other} are no members of one cluster"
            advice = "name the members of one in etcd.endpoints, or make these one cluster"
            raise Fault(msg, advice, unfit=True)


def _check_agreed(cluster: Cluster, layout: Layout, answer: rpc.TxnResponse) -> None:
    """Refuse another layout than ours, by what the namespace says. Raises `Fault`."""
    if not answer.responses:
        raise Fault(f"etcd at {cluster.name}: somebody removes {layout.format_key.decode()}")
    if other := layout.agreed(answer):
        if other.encode() in (LAYOUT_1, MIGRATING):
            raise OldLayout(f"etcd at {cluster.name}")
        msg = (
            f"etcd at {cluster.name}: this namespace is kept in format {other}, this distjob reads "
            f"format {FORMAT}"
        )
        raise Fault(msg, "run the same version on every controller", unfit=True)
