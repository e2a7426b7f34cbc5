"""Group commit: transactions that wait for a stream at the same time are sent as one request.

Each *member* of a group is a nested transaction, which succeeds or fails alone. All members get the
same revision. etcd evaluates the comparisons of all members before it applies any of them, so the
members must not write each other's keys; `distjob_etcd.client.members.GroupKey` ensures that.

No call waits for others to arrive, and a single call is sent unchanged. A caller does not notice
the group: it keeps its own timeout, and can give up without affecting the other members. If the
reply is lost, every member gets that failure, so the outcome of each is unknown. If etcd rejects
the whole request, each member is sent again alone and gets its own answer.

This module does no I/O and is not thread-safe.

A group has up to 100 commits that wake nobody and have at most 4 KiB each. After a rejection, later
groups adapt to ``--max-txn-ops`` and ``--max-request-bytes``.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from typing import TypeAlias

from google.protobuf.message import DecodeError

from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.call import Call
from distjob_etcd.client.http2 import Headers
from distjob_etcd.faults import Code, Failure

MAX_MEMBERS = 100
"""etcd's ``--max-txn-ops``, 128 by default, limits the members plus the operations of one."""
MAX_MEMBER_BYTES = 4096
"""A larger transaction is sent alone.

A group then stays below 512 KiB, which gRPC accepts beyond any ``--max-request-bytes``. So it is
always etcd that rejects a group as too large, and that proves that nothing was applied.
"""
SEND_ALONE = Failure(Code.UNAVAILABLE, "etcd rejected a group of transactions", before_send=True)
"""The result of a call that was not applied, and may be started again without a group key."""
_INVALID_REPLY = Failure(Code.INTERNAL, "the reply does not match the group of transactions")

_Kind: TypeAlias = tuple[Headers, bool]
"""The properties that the members of a group share: the headers, and `GroupKey.puts`.

An etcd that is out of space still accepts deletions, unless the request also has a put.
"""


class GroupingQueue:
    """A queue of calls by `Call.position`. A call joins an earlier one of its kind if it can."""

    def __init__(self) -> None:
        self.batches: list[tuple[int, _Kind | None, dict[str, Call]]] = []
        """A heap of the future requests: the first position, and the calls by `GroupKey.name`."""
        self.max_members = MAX_MEMBERS
        """Reduced whenever the server rejects a group because of its size."""
        self._joinable: dict[_Kind | None, tuple[int, dict[str, Call]]] = {}
        """The last batch of each kind, with its position."""

    def append(self, call: Call) -> None:
        """Queue ``call``."""
        if (key := call.group_key) is None or len(call.request) > MAX_MEMBER_BYTES:
            heapq.heappush(self.batches, (call.position, None, {"": call}))
            return
        kind = call.headers, key.puts
        position, batch = self._joinable.get(kind, (0, {}))
        is_open = 0 < len(batch) < self.max_members and key.name not in batch
        if not is_open or call.position < position:
            batch = {}
            self._joinable[kind] = call.position, batch
            heapq.heappush(self.batches, (call.position, kind, batch))
        batch[key.name] = call

    def take(self, wire: object) -> Call | None:
        """Claim the first batch, and return it as one call; None if all its callers gave up."""
        position, kind, batch = heapq.heappop(self.batches)
        if kind in self._joinable and self._joinable[kind][0] == position:
            del self._joinable[kind]
        for call in batch.values():
            call.wire = wire
        calls = list(filter(Call.claim, batch.values()))
        if kind is not None and len(calls) > 1:
            return Group(calls, self, puts=kind[1])
        return calls[0] if calls else None

    def drain(self) -> Iterator[Call]:
        """Remove and yield all calls."""
        self._joinable.clear()
        while self.batches:
            yield from heapq.heappop(self.batches)[2].values()


class Group(Call):
    """The call that carries the transactions of ``members``, which came from ``queue``."""

    def __init__(self, members: Sequence[Call], queue: GroupingQueue, *, puts: bool) -> None:
        txn = rpc.TxnRequest()
        for member in members:
            txn.success.add().request_txn.MergeFromString(member.request)
        if puts:
            # etcd's storage quota overlooks puts in nested transactions, so a full server would
            # accept them. It does count this put, which never runs because nothing is compared.
            txn.failure.append(txn.success[0].request_txn.success[0])
        replies = _Replies(members, queue)  # a method of this call would be a reference cycle
        super().__init__(members[0].headers, replies.deliver, txn.SerializeToString(), urgent=False)
        self.members = set(members)
        """The members whose callers have not given up."""

    def leave(self, member: Call) -> bool:
        """Note that the caller of ``member`` has given up. Return whether others still wait."""
        self.members.discard(member)
        return bool(self.members)


class _Replies:
    """Divides the result of a group among its members."""

    def __init__(self, members: Sequence[Call], queue: GroupingQueue) -> None:
        self._members = members
        self._queue = queue

    def deliver(self, result: bytes | Failure) -> None:
        results = self._split(result) if isinstance(result, bytes) else self._fail(result)
        for member, own in zip(self._members, results, strict=True):
            member.deliver(own)

    def _split(self, message: bytes) -> Sequence[bytes | Failure]:
        """Return the response of each member, with the header that etcd sets only for the group."""
        try:
            response = rpc.TxnResponse.FromString(message)
        except DecodeError:
            return self._fail(_INVALID_REPLY)
        nested = [op.response_txn for op in response.responses if op.HasField("response_txn")]
        if len(nested) != len(self._members):
            return self._fail(_INVALID_REPLY)
        # Protobuf merges concatenated messages, and the later value of a field wins.
        header = rpc.TxnResponse(header=response.header).SerializeToString()
        return [txn.SerializeToString() + header for txn in nested]

    def _fail(self, failure: Failure) -> Sequence[Failure]:
        if failure.request_too_large or failure.too_many_operations:
            self._queue.max_members = min(self._queue.max_members, len(self._members) // 2)
        if failure.rejected and failure.unchanged:
            failure = SEND_ALONE
        return [failure] * len(self._members)
