"""The verbs on ZooKeeper: `distjob.backend.source.Source`. Sessions are in `sessions`, `witness`.

What is written, and how much in one step, is in `commit`; the nodes are in `layout`.
"""

from __future__ import annotations

import itertools
import logging
import secrets
from collections import OrderedDict
from collections.abc import AsyncIterator, Collection
from functools import partial
from typing import Any

from kazoo.exceptions import NoNodeError

from distjob.backend.identity import Identity
from distjob.backend.migration import OldLayout
from distjob.backend.source import Fault, Feed
from distjob.backend.transport import READABLE
from distjob.backend.world import World
from distjob.errors import RecordError
from distjob.store import ABSENT, Entry, Gone, Reply, Settled, Stale, Unreadable, Versioned
from distjob_zookeeper import guarantees
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.factory import recipe
from distjob_zookeeper.client.requests import Refused, below, children, data, exists, multi, sync
from distjob_zookeeper.commit import GATHERED, Commit, gathering, trimming
from distjob_zookeeper.connecting import compare, try_size
from distjob_zookeeper.expiry import AT_ONCE, Witness, chunks
from distjob_zookeeper.layout import NEVER, NOTHING, Layout, Version, decoded
from distjob_zookeeper.migration import migrate
from distjob_zookeeper.restore import end_restored_sessions
from distjob_zookeeper.sessions import Sessions
from distjob_zookeeper.settings import ZookeeperSettings

log = logging.getLogger("distjob.zookeeper")

REMEMBERED = 1000
"""VMs whose version is remembered."""


async def connected(
    settings: ZookeeperSettings,
    namespace: str,
    ttl: float,
    world: World,
    _shard: int,
    *,
    identity: Identity | None = None,
) -> ZookeeperSource:
    """See `distjob.store.Backend.source`."""
    identity = identity or Identity(namespace, ttl)
    made, chroot = recipe(settings, guarantees.needed(ttl), guarantees.shortest_timeout(ttl))
    connection = Connection(made, world, settings.timeout)
    source = ZookeeperSource(settings, connection, Layout(namespace, chroot), identity, ttl)
    try:
        await connection.start()
        await source.prepare()
        await compare(connection, source.layout)
        await try_size(connection)
    except BaseException:
        await connection.stop(goodbye=True)
        raise
    if settings.user and settings.auth == "digest" and not (settings.tls or connection.near):
        log.warning(READABLE, connection.where, "set zookeeper.tls")
    return source


class ZookeeperSource:
    """One server, or one ensemble, for one client; see `distjob.backend.source.Source`."""

    def __init__(
        self,
        settings: ZookeeperSettings,
        connection: Connection,
        layout: Layout,
        identity: Identity,
        ttl: float,
    ) -> None:
        self.settings = settings
        self.connection = connection
        self.guarantees = guarantees.of(ensemble=len(self.connection.client.hosts) > 1)
        self.layout = layout
        self._name = secrets.token_hex(12)  # it stands in the record for each who waits
        self._lives = itertools.count(1)
        self._seen_last = OrderedDict[str, Version]()
        """By VM, the versions that were read last: a line is put into the life that they tell.
        Threads share it without a lock, so between two of its methods it may have changed."""
        self._sessions = Sessions(connection, layout, identity, ttl, self._name)
        self.connection.lost = self._sessions.lost
        self._witness = Witness(self._sessions)
        self.open, self.renew = self._sessions.open, self._sessions.renew
        self.end, self.settle = self._sessions.end, self._sessions.settle
        self.remaining = self._witness.remaining

    async def prepare(self) -> None:
        """Create missing nodes, and end the sessions that a backup has brought back."""
        try:
            now = await self._sessions.prepare()
        except OldLayout:
            await migrate(self.connection, self.layout)
            now = await self._sessions.prepare()
        else:  # a migration may be unfinished
            await migrate(self.connection, self.layout)
        await end_restored_sessions(self.connection, self.layout, self._witness, now)

    async def feeds(self) -> Collection[Feed]:
        await self._sessions.revive()
        return (self._sessions.feed,)

    async def let_go(self) -> None:
        """The servers end what sessions are left."""
        await self.connection.stop(goodbye=self._sessions.all_over())

    # -- values ----------------------------------------------------------------------------------

    async def read(self, vm: str) -> Versioned:
        path = self.layout.vm(vm)
        _, answer = await self._sessions.read(sync(path), data(path))
        return await self._seen(vm, answer)

    async def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        await self._sessions.meet()
        if self._sessions.over(author):
            return Gone(frozenset({author}))
        await self._sessions.end_over(wake)
        if expected != ABSENT and not isinstance(expected, Version):
            expected = NEVER  # a number says too little; the answer says all
        life = f"{self._name[:16]}-{next(self._lives)}"
        try:
            commit = Commit(self.layout, vm, expected, value, wake=wake, life=life)
        except RecordError as too_large:
            return await self._trim(vm, expected, too_large)
        results = await self._try(commit, author)
        if isinstance(results, Refused) and commit.lacks_folder(results):
            await self._sessions.prepare()  # somebody has deleted it
            results = await self._try(commit, author)
        if not isinstance(results, Refused):
            return commit.done(results)
        if results.place == 0:
            return await self._refuse_author(author)
        if results.place >= commit.wakes_at:
            return await self._refuse_woken(commit, results)
        # Reads follow the changes of one connection in order: no sync is needed.
        node, lines = data(commit.path), below(commit.path)
        if isinstance(expected, Version) and not expected.behind:
            found = await self._seen(vm, *await self.connection.ask(node))
        else:  # it may be of a crowd, whose lines would take another round trip
            found = await self._together(vm, *await self.connection.ask(node, lines))
        commit.judge(results, found)
        return Stale(found.version, found.value)

    async def _trim(self, vm: str, expected: int, too_large: RecordError) -> Stale:
        """Delete lines that keep every commit from fitting into a packet; else raise the error."""
        if (build := trimming(self.layout, vm, expected)) is None:
            raise too_large
        await self.connection.ask(multi(build), change=True)
        found = await self.read(vm)
        if found.version == expected:
            raise too_large
        return Stale(found.version, found.value)

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        """One request, if the life of the VM is the one that was seen here last."""
        await self._sessions.meet()
        if self._sessions.over(author):
            return Gone(frozenset({author}))
        path = self.layout.vm(vm)
        for _ in range(2):
            last = self._seen_last.get(vm) or (await self.read(vm)).version
            if not isinstance(last, Version):
                break
            there = f"{path}/{last.life}"
            asked = multi(partial(self._put, author, there, self.layout.line(vm, line)))
            results, *found = await self.connection.ask(asked, data(path), below(path), change=True)
            if not isinstance(results, Refused):
                try:
                    value = await self._together(vm, *found)
                    if results[1].version % GATHERED:
                        return value
                    return await self._gathered(vm, value)
                except Fault as fault:  # of what follows: the line stands there
                    fault.made = "unknown"
                    raise
            if results.place == 0:
                return await self._refuse_author(author)
            self._seen_last.pop(vm, None)  # that life is over
        return NOTHING  # at some moment since this was called

    def _put(self, author: str, life: str, line: str, steps: Any) -> None:
        steps.check(self.layout.session(author), self._sessions.number(author))
        steps.set_data(life, b"")
        steps.create(line, sequence=True)

    async def _gathered(self, vm: str, found: Versioned) -> Versioned:
        """The value after its node has taken up the lines that were ``found`` behind it."""
        if (build := gathering(self.layout, vm, found)) is None:
            return found
        path = self.layout.vm(vm)
        asked = multi(build), data(path), below(path)
        _, *answers = await self.connection.ask(*asked, change=True)
        return await self._together(vm, *answers)

    async def _try(self, commit: Commit, author: str) -> Any:
        node = self.layout.session(author)

        def build(steps: Any) -> None:  # at the moment of sending: a settling may be over by then
            steps.check(node, self._sessions.number(author))
            commit.build(steps)

        (results,) = await self.connection.ask(multi(build), change=True)
        return results

    async def _refuse_author(self, author: str) -> Gone | Settled:
        """It has ended, or was settled since the commit was sent."""
        (stat,) = await self.connection.ask(exists(self.layout.session(author)))
        if stat is not None and self._sessions.settled(author, stat.version):
            return Settled()
        self._sessions.feed.gone(author)
        return Gone(frozenset({author}))

    async def _refuse_woken(self, commit: Commit, refused: Refused) -> Gone:
        """One of those to be woken has ended; and which of the others."""
        there = await self.connection.ask(*map(exists, commit.wake))
        ended = {node for node, stat in zip(commit.wake, there, strict=True) if stat is None}
        ended.add(list(commit.wake)[refused.place - commit.wakes_at])
        return Gone(frozenset(commit.wake[node] for node in ended))

    async def scan(self) -> AsyncIterator[Entry]:
        folder = self.layout.vms
        _, names = await self._sessions.read(sync(folder), children(folder))
        if isinstance(names, NoNodeError):
            return
        for some in chunks(names, AT_ONCE):
            answers = await self._sessions.read(*(data(f"{folder}/{node}") for node in some))
            for node, answer in zip(some, answers, strict=True):
                vm = decoded(node)
                try:
                    found = await self._seen(vm, answer)
                except RecordError as error:
                    yield vm, Unreadable(str(error))
                else:
                    if found.value is not None:
                        yield vm, found

    async def _seen(self, vm: str, answer: Any) -> Versioned:
        """What a read of a VM's node was answered; if there are lines, these are read, too."""
        if isinstance(answer, NoNodeError):
            return NOTHING
        value, stat = answer
        if stat.numChildren <= 1:
            return self._found(vm, value, stat)
        path = self.layout.vm(vm)
        return await self._together(vm, *await self.connection.ask(data(path), below(path)))

    async def _together(self, vm: str, answer: Any, lines: Any) -> Versioned:
        """The value and its lines, in two answers: read anew until no commit came between them.

        What is told must be all that a commit compares, or that commit would drop a line unseen.
        """
        path = self.layout.vm(vm)
        while not isinstance(answer, NoNodeError) and not isinstance(lines, NoNodeError):
            (value, stat), (nodes, then) = answer, lines
            if stat.mzxid == then.mzxid:
                return self._found(vm, value, then, nodes)
            answer, lines = await self.connection.ask(data(path), below(path))
        return NOTHING

    def _found(
        self, vm: str, value: bytes | None, stat: Any, nodes: Collection[str] = ()
    ) -> Versioned:
        found = self.layout.found(vm, value or b"", stat, nodes)
        self._seen_last.pop(vm, None)
        self._seen_last[vm] = found.version
        if len(self._seen_last) > REMEMBERED:
            self._seen_last.popitem(last=False)
        return Versioned(*found)
