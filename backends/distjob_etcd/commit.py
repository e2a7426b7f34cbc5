"""A commit and a settling: the transactions that are asked of etcd, and what its answers mean.

A session's number (see `distjob.backend.settling`) is how often its owner key was written. One that
is right says, too, that the author lives, as the key ends with its lease.

Pure. Knows nothing of errors of gRPC.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection
from typing import NamedTuple

from distjob.backend.settling import FIRST
from distjob.errors import RecordError
from distjob.store import ABSENT, Committed, Gone, Reply, Settled, Stale, Versioned
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.guarantees import LARGEST
from distjob_etcd.layout import (
    LARGEST_ASKED,
    PLACEHOLDER,
    Layout,
    Lined,
    equal,
    letter,
    lines_of,
    putting,
    ranging,
    there,
)

_MOD, _VERSION, _LESS = rpc.Compare.MOD, rpc.Compare.VERSION, rpc.Compare.LESS
"""A compare that names no result is one for equality."""


class OldKeyExists(Exception):
    """A commit could not create a record, because the VM's key of layout 1 exists."""


class Commit(NamedTuple):
    """One compare-and-set with its wake-ups; see `distjob.store.Store.commit`."""

    layout: Layout
    vm: str
    expected: int
    value: bytes | None
    author: str
    wake: Collection[str]
    number: int = FIRST
    """The author's, as it is known."""

    @property
    def woken(self) -> list[str]:
        """Only if a crowd dies there are more: who is left out looks by itself, in half a TTL."""
        return sorted(dict.fromkeys(self.wake))[:LARGEST_ASKED]

    @property
    def revision(self) -> int:
        """At which the VM was last written, as expected; 0: it has no value."""
        return self.expected - self.layout.base if self.expected != ABSENT else 0

    def request(self) -> rpc.TxnRequest:
        """The transaction that makes this commit. Raises `RecordError` for too large a value."""
        if self.value is not None and len(self.value) > LARGEST:
            msg = (
                f"VM {self.vm!r}: its record would take {len(self.value)} bytes; etcd is used for "
                f"{LARGEST} at most: let fewer wait, with job.max_queued"
            )
            raise RecordError(msg, too_large=True)
        key, owner = self.layout.vm_key(self.vm), self.layout.owner_key(self.author)
        keys = [self.layout.session_key(session) for session in self.woken]
        whole, lines = self.layout.around(key), lines_of(key)
        committed = revision = self.revision
        if isinstance(self.expected, Lined):
            committed = self.expected.committed - self.layout.base
        # Filled in its place: a part that is made by itself is copied, which takes twice the time.
        txn = rpc.TxnRequest()
        compare, write, tell = txn.compare.add, txn.success.add, txn.failure.add
        compare(key=key, target=_MOD, mod_revision=committed)
        compare(
            key=lines[0], range_end=lines[1], target=_MOD, result=_LESS, mod_revision=revision + 1
        )
        compare(key=owner, target=_VERSION, version=self.number)
        if self.value is not None:
            put = write().request_put
            put.key, put.value = key, self.value
        if self.expected != ABSENT:
            old = write().request_delete_range
            old.key, old.range_end = whole if self.value is None else lines
        if self.layout.migrated:
            self._update_placeholder(txn)
        value, author = tell().request_range, tell().request_range
        value.key, value.range_end = whole
        author.key, author.keys_only = owner, True
        text = letter(self.vm, self.value, len(keys)) if keys else b""
        for session in keys:  # a session's key stays on its lease
            txn.compare.append(there(session))
            put, found = write().request_put, tell().request_range
            put.key, put.value, put.ignore_lease = session, text, True
            found.key, found.count_only = session, True
        if not txn.success:  # so that this commit has a revision of its own
            txn.success.append(putting(key=self.layout.session_key(self.author), ignore_lease=True))
        return txn

    def _update_placeholder(self, txn: rpc.TxnRequest) -> None:
        """Create or delete the placeholder together with the record: see migration.py."""
        old_key = self.layout.old_key(self.vm)
        if self.expected == ABSENT and self.value is not None:
            txn.compare.append(equal(old_key, create_revision=0))
            txn.success.append(putting(key=old_key, value=PLACEHOLDER))
        elif self.expected != ABSENT and self.value is None:
            txn.success.add().request_delete_range.key = old_key

    def reply(self, answer: rpc.TxnResponse) -> Reply:
        """What came of it: an ended author, a settling, the version, then ended sessions."""
        if answer.succeeded:
            return Committed(version=self.layout.base + answer.header.revision)
        value, _, *found = (op.response_range for op in answer.responses)
        gone = {name for name, key in zip(self.woken, found, strict=True) if not key.count}
        if not (number := number_in(answer)):  # the author alone: this may be another cluster
            return Gone(sessions=frozenset({self.author}))
        if number != self.number:
            return Settled()
        current = self.layout.versioned(value.kvs)
        if current.version != self.expected:
            return Stale(version=current.version, value=current.value)
        if gone:
            return Gone(sessions=frozenset(gone))
        if self.layout.migrated and self.expected == ABSENT:
            raise OldKeyExists
        msg = f"VM {self.vm!r}: etcd refused a commit for no reason that can be seen"
        raise RecordError(msg)


class Line(NamedTuple):
    """A line that is put behind a VM's value; see `distjob.store.Store.append`."""

    layout: Layout
    vm: str
    text: bytes
    author: str
    number: int = FIRST
    """The author's, as it is known."""

    def request(self) -> rpc.TxnRequest:
        """The transaction that does it, under a key that nothing else has."""
        owner = self.layout.owner_key(self.author)
        whole = rpc.RequestOp(request_range=self.layout.held(self.vm))
        mine = lines_of(self.layout.vm_key(self.vm))[0] + secrets.token_hex(8).encode()
        return rpc.TxnRequest(
            compare=[there(self.layout.vm_key(self.vm)), equal(owner, version=self.number)],
            success=[putting(key=mine, value=self.text), whole],
            failure=[whole, ranging(key=owner, keys_only=True)],
        )

    def reply(self, answer: rpc.TxnResponse) -> Versioned | Gone | Settled:
        """What came of it."""
        if not answer.succeeded:
            if not (number := number_in(answer)):
                return Gone(sessions=frozenset({self.author}))
            if number != self.number:
                return Settled()
        found = answer.responses[1 if answer.succeeded else 0].response_range
        return self.layout.versioned(found.kvs)


def number_in(answer: rpc.TxnResponse) -> int:
    """The author's number, by the answer to a commit that failed; 0 if it has ended."""
    return _version(answer.responses[1])


def settling(layout: Layout, session: str, number: int) -> rpc.TxnRequest:
    """Raise the session's number, if it is ``number``; twice is the same as once."""
    key = layout.owner_key(session)
    return rpc.TxnRequest(
        compare=[equal(key, version=number)],
        success=[putting(key=key, ignore_value=True, ignore_lease=True)],
        failure=[ranging(key=key, keys_only=True)],
    )


def settled(answer: rpc.TxnResponse, number: int) -> int:
    """The session's number after `settling`; 0 if it has ended, and with it all that it has sent"""
    return number + 1 if answer.succeeded else _version(answer.responses[0])


def _version(found: rpc.ResponseOp) -> int:
    kvs = found.response_range.kvs
    return kvs[0].version if kvs else 0
