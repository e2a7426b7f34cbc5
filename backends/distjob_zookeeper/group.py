"""Group commit: the commits that asyncio tasks start in one turn of the loop share a multi.

A multi is atomic, so all *members* of a group succeed, with the same zxid, or none does. If the
server rejects the group, each member is sent again alone and gets its own answer. If the reply is
lost, the outcome of every member is unknown. A member keeps its own deadline, and can be cancelled
without affecting the others, because a separate task sends the group.

Threads form no groups: each hands its request to kazoo at once, so no commits wait together.

Groups form only while a request is in flight, of commits that are for different VMs and wake
nobody. After a rejection, the next groups are smaller.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from distjob._util.deadline import left, suspended
from distjob.backend.connection import StoreError
from distjob_zookeeper.client.requests import MultiFailure, Requester, multi
from distjob_zookeeper.commit import Commit
from distjob_zookeeper.request_size import lost_connection

if TYPE_CHECKING:
    import asyncio

MAX_MEMBERS = 50
MAX_MEMBER_BYTES = 16_384
"""A larger commit is sent alone, so that a group stays below `layout.MAX_PACKET_BYTES`."""


class Author(NamedTuple):
    """The node of the session that writes, and the settle number that its commits check."""

    node: str
    settle_number: int


class _Group:
    """The commits of one multi."""

    def __init__(self, author: Author) -> None:
        self.author = author
        self.members: dict[str, tuple[Commit, asyncio.Future[Any]]] = {}
        """Each commit and the future of its results, by the path of its VM."""
        self.sent = False

    def build(self, txn: Any) -> None:
        """Add the commits whose callers still wait. This runs at the moment of sending."""
        self.sent = True
        txn.check(*self.author)
        for commit, future in self.members.values():
            if not future.done():
                commit.build(txn)


class Groups:
    """Collects and sends the groups of one connection. Use it only from its event loop."""

    def __init__(self, connection: Requester) -> None:
        self._connection = connection
        self._newest: _Group | None = None
        """The group that commits can join, because its task has not started."""
        self._max_members = MAX_MEMBERS
        """Halved after a rejected group and raised after a successful one, because the more members
        a group has, the more likely one of them is stale.
        """
        self._senders: set[asyncio.Task[None]] = set()

    async def send(self, commit: Commit, author: Author) -> Any:
        """Send ``commit`` in a group, and return the results of the whole multi.

        Returns:
            The results, or a `MultiFailure` if the author's check failed. None if nothing was
            changed for another reason, and the caller must send the commit alone.

        Raises:
            StoreError: No reply arrived in time. ``applied`` says whether the commit may have been
                applied.
        """
        import asyncio  # imported late: blocking programs skip it

        if commit.wake or commit.size > MAX_MEMBER_BYTES:  # wake-ups could hide each other
            return None
        group, loop = self._newest, asyncio.get_running_loop()
        if (
            group is None
            or group.author != author
            or len(group.members) >= self._max_members
            or commit.path in group.members
        ):
            group = self._newest = _Group(author)
            sender = loop.create_task(self._send_group(group), name="distjob-zookeeper-group")
            self._senders.add(sender)
            sender.add_done_callback(lambda _: self._finish(sender, group))
        future = loop.create_future()
        group.members[commit.path] = commit, future
        timer = loop.call_later(left(self._connection.timeout), self._give_up, group, future)
        try:
            results = await future
        finally:
            timer.cancel()
        if isinstance(
            results, StoreError
        ):  # a copy, because the members must not share a traceback
            raise StoreError(
                results.text, results.advice, applied=results.applied
            ) from results.__cause__
        return results

    async def close(self) -> None:
        """Stop the tasks that send groups. Their members get a `StoreError`."""
        import asyncio  # imported late: blocking programs skip it

        for sender in self._senders:
            sender.cancel()
        if self._senders:
            await asyncio.wait(self._senders)

    async def _send_group(self, group: _Group) -> None:
        import asyncio  # imported late: blocking programs skip it

        if not group.members:  # `asyncio.eager_task_factory` starts a task inside `create_task`
            await asyncio.sleep(0)
        if self._newest is group:
            self._newest = None
        results: Any
        request, size = multi(group.build), len(group.members)
        try:
            with suspended():  # the task has inherited the deadline of the first member
                # The server answers in order, so the weight limits the work in front of a renewal.
                (results,) = await self._connection.request(request, change=True, weight=size)
        except StoreError as fault:
            results = fault if fault.applied == "unknown" else None
            if lost_connection(fault):  # the group may exceed a lowered jute.maxbuffer
                self._max_members = max(size // 2, 2)
        if isinstance(results, list):
            self._max_members = min(self._max_members + size, MAX_MEMBERS)
        elif isinstance(results, MultiFailure) and results.op_index:
            self._max_members, results = max(size // 2, 2), None
        for _, future in group.members.values():
            if not future.done():
                future.set_result(results)

    def _finish(self, sender: asyncio.Task[None], group: _Group) -> None:
        """Answer the members that still wait because ``sender`` was cancelled."""
        self._senders.discard(sender)
        if self._newest is group:
            self._newest = None
        for _, future in group.members.values():
            self._give_up(group, future)

    def _give_up(self, group: _Group, future: asyncio.Future[Any]) -> None:
        if future.done():
            return
        where = self._connection.where
        if group.sent:
            future.set_result(StoreError(f"{where} did not answer in time", applied="unknown"))
        else:
            future.set_result(
                StoreError(f"{where}: the commit was not sent in time; nothing was changed")
            )
