"""The etcd transactions for commit, append and settle, and the decoding of their responses.

The *author* is the session that writes. A *wake-up* tells another session that the record has
changed. A record's *version* is an etcd revision plus a fixed offset, ``layout.base``.

Each session has a *settle number* (see `distjob.backend.settling`): the etcd version of its owner
key, which counts the writes to that key. Every commit compares this number. Settling a session
increments it, so a commit that is still in flight can no longer be applied. A matching number also
proves that the session is alive, because the key is deleted with the session's lease.

This module does no I/O.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection
from typing import NamedTuple

from distjob._util.keys import describe_key
from distjob.backend.settling import FIRST
from distjob.errors import RecordError
from distjob.store import ABSENT, Committed, Gone, Reply, Settled, Stale, Versioned
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.members import GroupKey
from distjob_etcd.layout import (
    MAX_SESSIONS_PER_TXN,
    PLACEHOLDER,
    AppendedVersion,
    Layout,
    encode_wakeup,
    equal,
    key_exists,
    log_range,
    put_op,
    range_op,
)
from distjob_etcd.settings import MAX_VALUE_BYTES

# A comparison without an explicit ``result`` tests for equality.
_MOD, _VERSION, _LESS = rpc.Compare.MOD, rpc.Compare.VERSION, rpc.Compare.LESS


class OldKeyExists(Exception):
    """A commit could not create a record, because the VM has a key of layout 1."""


class Commit(NamedTuple):
    """One compare-and-set with its wake-ups; see `distjob.store.Store.commit`."""

    layout: Layout
    vm: str
    expected: int
    value: bytes | None
    author: str
    wake: Collection[str]
    number: int = FIRST
    """The author's settle number, as this client last saw it."""

    @property
    def sessions_to_wake(self) -> list[str]:
        """The sessions to wake, limited to what fits into one transaction.

        The limit is reached only if many sessions expire at once. A session that is left out still
        sees the change, because it polls the record within half a TTL.
        """
        return sorted(dict.fromkeys(self.wake))[:MAX_SESSIONS_PER_TXN]

    @property
    def revision(self) -> int:
        """The expected etcd revision of the VM's last write; 0 if the VM should have no record."""
        return self.expected - self.layout.base if self.expected != ABSENT else 0

    @property
    def group_key(self) -> GroupKey | None:
        """The key for group commit; None if the commit writes a session's key, as others may."""
        if self.wake or (self.value is None and self.expected == ABSENT):
            return None
        return GroupKey(self.vm, self.value is not None)

    def request(self) -> rpc.TxnRequest:
        """Build the transaction.

        It succeeds if the record is unchanged, the author's settle number matches, and all sessions
        to wake exist. Otherwise it reads the keys that `reply` needs to find the cause.

        Raises:
            RecordError: The value is too large.
        """
        if self.value is not None and len(self.value) > MAX_VALUE_BYTES:
            msg = (
                f"{describe_key(self.vm)}: the record would take {len(self.value)} bytes, but the "
                f"limit on etcd is {MAX_VALUE_BYTES}; limit the waiters with job.max_queued"
            )
            raise RecordError(msg, too_large=True)
        key, owner = self.layout.vm_key(self.vm), self.layout.owner_key(self.author)
        wake_keys = [self.layout.session_key(session) for session in self.sessions_to_wake]
        vm_keys, log_keys = self.layout.vm_range(key), log_range(key)
        committed = revision = self.revision
        if isinstance(self.expected, AppendedVersion):  # the last write was an append
            committed = self.expected.committed - self.layout.base
        # Build the parts in place. Protobuf copies a separately built part, which takes twice as
        # long.
        txn = rpc.TxnRequest()
        compare, on_success, on_failure = txn.compare.add, txn.success.add, txn.failure.add
        compare(key=key, target=_MOD, mod_revision=committed)
        # No log entry (see `Append`) may be newer than the expected version.
        compare(
            key=log_keys[0],
            range_end=log_keys[1],
            target=_MOD,
            result=_LESS,
            mod_revision=revision + 1,
        )
        compare(key=owner, target=_VERSION, version=self.number)
        if self.value is not None:
            put = on_success().request_put
            put.key, put.value = key, self.value
        if self.expected != ABSENT:
            old = on_success().request_delete_range
            old.key, old.range_end = vm_keys if self.value is None else log_keys
        if self.layout.migrated:
            self._update_placeholder(txn)
        value, author = on_failure().request_range, on_failure().request_range
        value.key, value.range_end = vm_keys
        author.key, author.keys_only = owner, True
        wakeup = encode_wakeup(self.vm, self.value, len(wake_keys)) if wake_keys else b""
        for session_key in wake_keys:  # ignore_lease keeps the key attached to its lease
            txn.compare.append(key_exists(session_key))
            put, count = on_success().request_put, on_failure().request_range
            put.key, put.value, put.ignore_lease = session_key, wakeup, True
            count.key, count.count_only = session_key, True
        if not txn.success:  # Write something, so that this commit gets its own revision.
            txn.success.append(put_op(key=self.layout.session_key(self.author), ignore_lease=True))
        return txn

    def _update_placeholder(self, txn: rpc.TxnRequest) -> None:
        """Create or delete the placeholder with the record; see `distjob_etcd.migration`.

        The placeholder occupies the key that the VM has in layout 1.
        """
        old_key = self.layout.old_key(self.vm)
        if self.expected == ABSENT and self.value is not None:
            txn.compare.append(equal(old_key, create_revision=0))
            txn.success.append(put_op(key=old_key, value=PLACEHOLDER))
        elif self.expected != ABSENT and self.value is None:
            txn.success.add().request_delete_range.key = old_key

    def reply(self, response: rpc.TxnResponse) -> Reply:
        """Convert the transaction's response to a store reply.

        The causes of a failure are checked in this order: the author's session has ended, the
        author has settled, the version is stale, a session to wake has ended.

        Raises:
            OldKeyExists: The VM has a record of layout 1.
            RecordError: The response shows no cause for the failure.
        """
        if response.succeeded:
            return Committed(version=self.layout.base + response.header.revision)
        value, _, *counts = (op.response_range for op in response.responses)
        gone = {
            name for name, key in zip(self.sessions_to_wake, counts, strict=True) if not key.count
        }
        # Report only the author. The response may be from another cluster, which knows none of the
        # sessions.
        if not (number := author_number(response)):
            return Gone(sessions=frozenset({self.author}))
        if number != self.number:
            return Settled()
        current = self.layout.decode_record(value.kvs)
        if current.version != self.expected:
            return Stale(version=current.version, value=current.value)
        if gone:
            return Gone(sessions=frozenset(gone))
        if self.layout.migrated and self.expected == ABSENT:
            raise OldKeyExists
        msg = f"{describe_key(self.vm)}: etcd rejected a commit whose conditions appear to hold"
        raise RecordError(msg)


class Append(NamedTuple):
    """An append of one log entry to a VM's record; see `distjob.store.Store.append`."""

    layout: Layout
    vm: str
    entry: bytes
    author: str
    number: int = FIRST
    """The author's settle number, as this client last saw it."""

    def request(self) -> rpc.TxnRequest:
        """Build the transaction, which writes the entry under a new random key."""
        owner = self.layout.owner_key(self.author)
        vm_keys = rpc.RequestOp(request_range=self.layout.vm_request(self.vm))
        entry_key = log_range(self.layout.vm_key(self.vm))[0] + secrets.token_hex(8).encode()
        return rpc.TxnRequest(
            compare=[key_exists(self.layout.vm_key(self.vm)), equal(owner, version=self.number)],
            success=[put_op(key=entry_key, value=self.entry), vm_keys],
            failure=[vm_keys, range_op(key=owner, keys_only=True)],
        )

    def reply(self, response: rpc.TxnResponse) -> Versioned | Gone | Settled:
        """Return the VM's current value, or the reason why the author may not write."""
        if not response.succeeded:
            if not (number := author_number(response)):
                return Gone(sessions=frozenset({self.author}))
            if number != self.number:
                return Settled()
        record = response.responses[1 if response.succeeded else 0].response_range
        return self.layout.decode_record(record.kvs)


def author_number(response: rpc.TxnResponse) -> int:
    """Return the author's settle number from a failed write; 0 if the session has ended."""
    return _key_version(response.responses[1])


def settle_request(layout: Layout, session: str, number: int) -> rpc.TxnRequest:
    """Build an idempotent transaction that increments the settle number if it equals ``number``."""
    key = layout.owner_key(session)
    return rpc.TxnRequest(
        compare=[equal(key, version=number)],
        success=[put_op(key=key, ignore_value=True, ignore_lease=True)],
        failure=[range_op(key=key, keys_only=True)],
    )


def number_after_settle(response: rpc.TxnResponse, number: int) -> int:
    """Return the settle number from the response to `settle_request`.

    0 means that the session has ended, so none of its commits can be applied any more.
    """
    return number + 1 if response.succeeded else _key_version(response.responses[0])


def _key_version(op: rpc.ResponseOp) -> int:
    kvs = op.response_range.kvs
    return kvs[0].version if kvs else 0
