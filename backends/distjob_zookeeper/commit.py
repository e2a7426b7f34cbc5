"""Builds the ZooKeeper transactions (multis) that write a VM's record. Does no I/O.

A multi is atomic. All nodes that it writes get its zxid (ZooKeeper's transaction id), from which
the record's new version is derived. Each VM has a node for its record, a child that names the
node's *incarnation* (one lifetime, from creation to deletion), and a child for each appended log
entry; see `distjob_zookeeper.layout`. The *author* is the session that writes. A *wake-up* tells
another session that the record has changed. The multis are::

    create record   check author; create VM, set VM, create incarnation; set wake-ups
    update record   check author; check incarnation, set VM, delete entries; set wake-ups
    delete record   check author; set VM, delete entries, incarnation and VM; set wake-ups
    replace node    check author; as "delete record", then as "create record"; set wake-ups
    stay absent     check author; create VM, set VM, delete VM; set wake-ups
    append entry    check author; set incarnation, create entry
    compact         check incarnation, set VM, delete entries

"Set VM" compares the data version of the VM's node. Checking or deleting the incarnation compares
that node's data version. A multi that creates or deletes the VM's node also sets it, because kazoo
returns a zxid only for a set. The values to compare come from the expected `layout.Version`, so a
commit needs no read first.

"Replace node" is an update that also resets the node's 32-bit counters; see
`distjob_zookeeper.counters`. No reader sees the record absent, and nothing watches the node. Every
earlier version, also that of a commit in transit, names the old incarnation and is therefore stale.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from kazoo.exceptions import NoNodeError, NotEmptyError

from distjob._util.keys import describe_key
from distjob.backend.connection import StoreError
from distjob.errors import RecordError
from distjob.store import ABSENT, Committed, Versioned
from distjob_zookeeper.client.requests import MultiFailure
from distjob_zookeeper.counters import ANY_VERSION, needs_new_node
from distjob_zookeeper.layout import (
    MAX_PACKET_BYTES,
    MAX_VALUE_BYTES,
    MAX_WAKEUP_BYTES,
    REPLACEMENT_MARK,
    Layout,
    Version,
    decode_name,
    encode_record,
    encode_wakeup,
)

COMPACT_EVERY = 50
"""After this many appends, the appending client merges the log entries into the VM's node.

A commit deletes the remaining entries by name, and a node's name contains the whole entry. A
thousand names could exceed the server's request limit, and then no commit would succeed.
"""


class Commit:
    """One compare-and-set with its wake-ups.

    The caller first adds the *author's check*, which fails if the writing session has ended or has
    cancelled its commits in transit.

    Args:
        layout: The namespace's paths.
        path: The node of the VM, or of a value in a range.
        expected: `ABSENT` or a `Version`.
        value: The new record; None deletes it.
        wake: The sessions to wake.
        incarnation: A unique name, used if this commit creates or replaces the node.

    Raises:
        RecordError: The commit would exceed the server's request limit.
    """

    def __init__(
        self,
        layout: Layout,
        path: str,
        expected: int,
        value: bytes | None,
        *,
        wake: Collection[str],
        incarnation: str,
    ) -> None:
        self.path = path
        self.wake = {layout.wake(session): session for session in wake}
        self.first_wakeup_index = 0
        """The index of the first wake-up in the multi."""
        self._set_index = 0
        self._layout = layout
        self._vm = vm = decode_name(path)
        self._value = value
        self._expected = expected if isinstance(expected, Version) else None
        """None if the VM's node is expected to be absent."""
        # `ABSENT` is only a placeholder in the new version: the zxid is not known yet.
        if (old := self._expected) is None:
            self._new = Version(ABSENT, incarnation, 1)
        elif needs_new_node(old.data_version, old.entry_count):
            self._new = Version(ABSENT, incarnation + REPLACEMENT_MARK, 1)
        else:
            self._new = Version(ABSENT, old.incarnation, old.data_version + 1, old.entry_count)
        self._data = b"" if value is None else encode_record(self._new.incarnation, value)
        fits_wakeups = 0 < len(value or b"") * len(self.wake) <= MAX_WAKEUP_BYTES
        included_value = value if fits_wakeups else None
        self._wakeup = encode_wakeup(vm, included_value, self._new, removed=value is None)
        self.size = self._checked_size()
        """An upper bound on the bytes that the commit adds to a multi."""

    def build(self, txn: Any) -> None:
        """Add this commit's operations to ``txn``."""
        old = self._expected
        if old is None:
            self._build_creation(txn)
        elif self._value is None:
            self._build_deletion(txn, old)
        elif self._new.incarnation != old.incarnation:
            self._build_deletion(txn, old)
            self._build_creation(txn)
        else:
            txn.check(f"{self.path}/{old.incarnation}", old.entry_count)
            self._build_set(txn, self._data, old.data_version, old.entry_nodes)
        self.first_wakeup_index = len(txn.operations)
        for path in self.wake:
            txn.set_data(path, self._wakeup)

    def _build_creation(self, txn: Any) -> None:
        """Create the VM's node. Without a value, delete it again: that checks its absence."""
        txn.create(self.path)
        self._build_set(txn, self._data, 0)
        if self._value is None:
            txn.delete(self.path)
        else:
            txn.create(f"{self.path}/{self._new.incarnation}")

    def _build_deletion(self, txn: Any, old: Version) -> None:
        """Delete the VM's node and its children, if they still have the version ``old``."""
        self._build_set(txn, b"", old.data_version, old.entry_nodes)
        txn.delete(f"{self.path}/{old.incarnation}", old.entry_count)
        # A stored node can have the data version -1, which the set cannot compare.
        # Only -1 turns into 0.
        txn.delete(self.path, 0 if old.data_version == ANY_VERSION else ANY_VERSION)

    def _build_set(
        self, txn: Any, data: bytes, data_version: int, entry_nodes: Collection[str] = ()
    ) -> None:
        """Compare and set the VM's node, and delete its log entries."""
        self._set_index = len(txn.operations)
        txn.set_data(self.path, data, data_version)
        for node in entry_nodes:
            txn.delete(f"{self.path}/{node}")

    def reply(self, results: list[Any]) -> Committed:
        """Return the reply for a multi that succeeded."""
        stat = results[self._set_index]
        if self._value is None:
            return Committed(self._layout.base + stat.mzxid)
        new = self._new
        return Committed(
            Version(
                self._layout.base + stat.mzxid, new.incarnation, new.data_version, new.entry_count
            )
        )

    def parent_missing(self, failure: MultiFailure) -> bool:
        """Return whether the multi failed because the node's parent does not exist."""
        no_node = isinstance(failure.error, NoNodeError)
        # Operation 0 is the author's check; operation 1 creates the VM's node.
        return no_node and self._expected is None and failure.op_index == 1

    def check_failure(self, failure: MultiFailure, current: Versioned) -> None:
        """Raise an error if the multi failed for another reason than a stale version.

        ``current`` is the record as read after the failure. A zxid is never reused, so it can have
        the expected version only if another program created or deleted a child of the VM's node.

        Raises:
            RecordError: The children of the VM's node were changed.
            StoreError: The node's parent is missing.
        """
        if isinstance(failure.error, NotEmptyError) or current.version == self._expected:
            msg = (
                f"{describe_key(self._vm)}: another program changed the children of the ZooKeeper "
                f"node {self.path}; delete that node recursively while no job runs on the VM"
            )
            raise RecordError(msg)
        if self.parent_missing(failure):
            msg = f"{describe_key(self._vm)}: the parent of ZooKeeper node {self.path} was deleted"
            raise StoreError(msg)

    def _checked_size(self) -> int:
        """Return the size of the multi in bytes. Raise `RecordError` if it is too large.

        A server answers an oversized request by dropping the connection, with all requests in
        flight.
        """
        value_size = len(self._value or b"")
        # 1024 and 32 are allowances in bytes for the protocol's overhead. A replacement of the node
        # has six operations on its path.
        size = value_size + 6 * len(self.path) + 1024
        size += sum(len(path) + len(self._wakeup) + 32 for path in self.wake)
        if self._expected is not None:
            size += _deletion_size(self.path, self._expected)
        if value_size > MAX_VALUE_BYTES or size > MAX_PACKET_BYTES:
            msg = (
                f"{describe_key(self._vm)}: a commit of {size} bytes (a value of {value_size} "
                f"bytes and {len(self.wake)} wake-ups) is too large; the limits on ZooKeeper are "
                f"{MAX_VALUE_BYTES} bytes per value and {MAX_PACKET_BYTES} per commit"
            )
            raise RecordError(msg, too_large=True)
        return size


def compaction_multi(layout: Layout, vm: str, current: Versioned) -> Callable[[Any], None] | None:
    """Return a multi that merges the log entries of ``current`` into the VM's node.

    Entries that are appended in the meantime are kept. The multi fails if there was a commit in the
    meantime.

    Returns:
        None if the result would be too large, or if no entry nodes are left. In the latter case
        another client has compacted them, and the version of the last commit is no longer known.
        Also None at the data version -1, at which the multi could overwrite a commit.
    """
    path, old, value = layout.vm(vm), current.version, current.value
    if value is None or not isinstance(old, Version) or not old.entry_nodes:
        return None
    if len(value) + _deletion_size(path, old) > MAX_PACKET_BYTES:
        return None
    if old.data_version == ANY_VERSION:
        return None

    def build(txn: Any) -> None:
        txn.check(f"{path}/{old.incarnation}", ANY_VERSION)
        txn.set_data(path, encode_record(old.incarnation, value), old.data_version)
        for node in old.entry_nodes:
            txn.delete(f"{path}/{node}")

    return build


def trim_multi(path: str, version: int) -> Callable[[Any], None] | None:
    """Return a multi that deletes the newest log entries, or None if all fit in half a packet.

    A commit deletes all entries in one request. If they do not fit, no commit can succeed, however
    small its value. The deleted entries are lost, as after a failover of a replicated store:
    clients request their jobs again, and remove the requests of ended jobs that reappear in the
    record.
    """
    if (
        not isinstance(version, Version)
        or (excess := _deletion_size(path, version) - MAX_PACKET_BYTES // 2) <= 0
    ):
        return None

    def build(txn: Any) -> None:
        txn.check(f"{path}/{version.incarnation}", ANY_VERSION)
        txn.check(path, version.data_version)
        size = 0
        for node in reversed(version.entry_nodes):
            txn.delete(f"{path}/{node}")
            size += len(path) + len(node) + 32
            if size >= min(excess, MAX_PACKET_BYTES // 2):
                return

    return build


def _deletion_size(path: str, version: Version) -> int:
    """Return the size in bytes of the operations that delete the log entries of ``version``."""
    return sum(len(path) + len(node) + 32 for node in version.entry_nodes)
