"""The keys, and how values, versions and wake-ups are written in them.

    distjob/{namespace}/format              number of this layout, and the base of all versions
    distjob/{namespace}/identity            a random UUID, see `distjob.backend.identity`
    distjob/{namespace}/vm/<name>/value     a VM's value; the name is percent-encoded
    distjob/{namespace}/vm/<name>/value/..  the lines behind it, until its next commit
    distjob/{namespace}/session/<id>        lives as long as the session's lease; the text of the
                                            last wake-up
    distjob/{namespace}/owner/<id>          whose session it is, for people; on the same lease. How
                                            often it was written is the number that the session's
                                            commits name

**A version is the base and the revision of the write.** The base is what the clock showed, in
microseconds, when the namespace was made: a cluster that was wiped counts revisions from the start,
but versions go on rising. No session outlives the base that it began with: if the base is lost, so
are its keys. Where a backup was restored, whoever knows later versions makes a new base, and ends
all sessions in the same transaction.

A namespace that was migrated from layout 1 has ``record/`` in place of ``vm/``: see migration.py.

Pure: no channel, thread or clock. Knows nothing of errors of gRPC.
"""

from __future__ import annotations

import itertools
import math
import re
import secrets
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Self
from urllib.parse import quote, unquote

from distjob.backend.appending import appended
from distjob.store import ABSENT, Missed, Versioned, Woken
from distjob_etcd import rpc_pb2 as rpc

FORMAT = 3
"""Number of this layout; raised when an older distjob could not read a newer one's keys."""
LAYOUT_1, MIGRATING = b"1", b"1 migrating"
"""The values of the key ``format`` before and during a migration."""
_MIGRATED = b"%d-migrated" % FORMAT
"""Replaces the number after a migration. distjob 0.2.0 writes no placeholders, and refuses it."""
PLACEHOLDER = b"distjob/2"
"""The value of a VM's old key in a migrated namespace, while the VM has a record."""

_LARGEST_SENT = 64 * 1024
"""Bytes; a larger value is not sent along with a wake-up."""
_LARGEST_MAIL = 256 * 1024
"""Bytes of all wake-ups of a commit: with the value they must fit into one request of etcd."""
LARGEST_ASKED = 100
"""Sessions in one transaction; etcd takes 128 operations, unless its operator changed that."""
_LINE = attrgetter("create_revision", "value")
_SESSION = re.compile(r"[0-9a-f]{16}\.(?P<lease>[0-7][0-9a-f]{15})\.(?P<ttl_ms>[0-9]{1,12})")


class Lined(int):
    """The version of a value with lines behind it: that of the last one."""

    committed: int
    """The version that the last commit gave the value."""

    def __new__(cls, version: int, committed: int) -> Self:
        made = super().__new__(cls, version)
        made.committed = committed
        return made


class Layout:
    """Of one namespace."""

    def __init__(self, namespace: str, *, migrated: bool = False) -> None:
        # Quoted: a slash would let one namespace reach into another's keys.
        quoted = quote(namespace, safe="", errors="surrogatepass")
        self.prefix = f"distjob/{quoted}/".encode()
        self.format_key = self.prefix + b"format"
        self.identity_key = self.prefix + b"identity"
        self._set_migrated(migrated=migrated)
        self.sessions = self.prefix + b"session/"
        self.sessions_end = self.prefix + b"session0"
        self.owners = self.prefix + b"owner/"
        self.owners_end = self.prefix + b"owner0"
        self.base = 0
        """The base of all versions, as it was read when a session began."""

    def _set_migrated(self, *, migrated: bool) -> None:
        folder = self.prefix + (b"record" if migrated else b"vm")
        self.migrated = migrated
        self.vms, self.vms_end = folder + b"/", folder + b"0"  # "0" follows "/"

    def old_key(self, vm: str) -> bytes:
        """Return the key of the VM's record in layout 1."""
        return self.prefix + b"vm/" + vm.encode()

    def vm_key(self, vm: str) -> bytes:
        """Where a VM's value is; the keys of its lines begin so, and with a slash."""
        return b"%b%b/value" % (self.vms, quote(vm, safe="").encode())

    def around(self, key: bytes) -> tuple[bytes, bytes]:
        """All keys of the VM that has this one: the first that could be, and what follows them."""
        name, _, _ = key[len(self.vms) :].partition(b"/")
        return self.vms + name + b"/", self.vms + name + b"0"  # "0" follows "/"

    def session_key(self, session: str) -> bytes:
        """Whose existence says that the session lives. Ids of others' records may be anything."""
        return self.sessions + session.encode(errors="surrogatepass")

    def sessions_of(self, client: str) -> tuple[bytes, bytes]:
        """The first of the keys of all its sessions, and what follows the last one."""
        begin = self.session_key(client)
        return begin + b".", begin + b"/"  # which follows "."

    def owner_key(self, session: str) -> bytes:
        """The key whose version counts the settlings of a session; it ends with the session's."""
        return self.owners + session.encode(errors="surrogatepass")

    # -- what is asked for -----------------------------------------------------------------------

    def agree(self, base: int) -> rpc.TxnRequest:
        """Make the namespace, unless it is there; `agreed` reads the answer."""
        return rpc.TxnRequest(
            compare=[equal(self.format_key, create_revision=0)],
            success=[
                putting(key=self.format_key, value=format_value(base)),
                ranging(key=self.format_key),
            ],
            failure=[ranging(key=self.format_key)],
        )

    def identified(self, *ranges: rpc.RangeRequest) -> rpc.TxnRequest:
        """Return a request that reads the identity, and ``ranges`` in the same step."""
        asked = (rpc.RangeRequest(key=self.identity_key), *ranges)
        return rpc.TxnRequest(success=[rpc.RequestOp(request_range=one) for one in asked])

    def claim(self, identity: str, *, overwrite: bool) -> rpc.TxnRequest:
        """Return a request that writes the identity if there is none, or with ``overwrite``."""
        return rpc.TxnRequest(
            compare=[] if overwrite else [equal(self.identity_key, create_revision=0)],
            success=[putting(key=self.identity_key, value=identity.encode())],
        )

    def agreed(self, answer: rpc.TxnResponse) -> str:
        """What ``format`` holds if it is not ours; if it is, "", and its base is kept."""
        found = answer.responses[-1].response_range.kvs[0].value
        base = _base(found)
        if base is None:
            return str(found[:20].decode(errors="replace")) or "?"
        self.base = base
        self._set_migrated(migrated=found.startswith(_MIGRATED))
        return ""

    def rise(self, found: rpc.RangeResponse, known: int, base: int) -> rpc.TxnRequest | None:
        """Have versions go on from ``base``, and end all sessions, unless somebody has.

        ``found``: the answer to `agreement`; ``known``: the base of the versions to be above.
        """
        old = _base(found.kvs[0].value) if found.kvs else None
        if old is None or old > known:
            return None
        new_format = format_value(base, migrated=found.kvs[0].value.startswith(_MIGRATED))
        return rpc.TxnRequest(
            compare=[equal(self.format_key, mod_revision=found.kvs[0].mod_revision)],
            success=[
                putting(key=self.format_key, value=new_format),
                removing((self.sessions, self.sessions_end)),
                removing((self.owners, self.owners_end)),
            ],
        )

    def agreement(self) -> rpc.RangeRequest:
        """A request for the format key, whose answer `same` compares."""
        return rpc.RangeRequest(key=self.format_key)

    def same(self, found: rpc.RangeResponse) -> bool:
        """Whether the answer comes from this very namespace: no other has the same base."""
        return [kv.value for kv in found.kvs] == [format_value(self.base, migrated=self.migrated)]

    def enter(self, session: str, owner: str) -> rpc.TxnRequest:
        """Make a session's keys, on its lease, if the namespace is there; for `agreed`, too."""
        lease, text = lease_of(session), owner.encode(errors="replace")
        return rpc.TxnRequest(
            compare=[there(self.format_key), there(self.identity_key)],
            success=[
                ranging(key=self.identity_key),
                putting(key=self.session_key(session), lease=lease),
                putting(key=self.owner_key(session), value=text, lease=lease),
                ranging(key=self.format_key),
            ],
        )

    def latest(self) -> rpc.RangeRequest:
        """Whose answer's header tells the revision that a majority has now."""
        return rpc.RangeRequest(key=self.format_key, count_only=True)

    def exists(self, session: str) -> rpc.RangeRequest:
        """Whether a session's key is there, and on which lease."""
        return rpc.RangeRequest(key=self.session_key(session), keys_only=True)

    def held(self, vm: str) -> rpc.RangeRequest:
        """All that is of a VM; for `versioned`."""
        first, end = self.around(self.vm_key(vm))
        return rpc.RangeRequest(key=first, range_end=end)

    def page(self, start: bytes, limit: int) -> rpc.RangeRequest:
        """At most ``limit`` keys of VMs from ``start`` on."""
        return rpc.RangeRequest(key=start, range_end=self.vms_end, limit=limit)

    # -- what is found ---------------------------------------------------------------------------

    def versioned(self, kvs: Sequence[rpc.KeyValue]) -> Versioned:
        """What a VM's keys hold, the value's first."""
        if not kvs:
            return Versioned(version=ABSENT, value=None)
        committed, value = self.base + kvs[0].mod_revision, kvs[0].value
        if len(kvs) == 1:
            return Versioned(version=committed, value=value)
        revisions, lines = zip(*sorted(map(_LINE, kvs[1:])), strict=True)
        last, value = self.base + revisions[-1], appended(value, committed, *lines)
        return Versioned(version=Lined(last, committed), value=value)

    def by_vm(self, kvs: Sequence[rpc.KeyValue]) -> list[tuple[str, list[rpc.KeyValue]]]:
        """Keys of several VMs, in their order, by VM."""
        folders = itertools.groupby(kvs, lambda kv: kv.key[len(self.vms) :].partition(b"/")[0])
        return [(unquote(name.decode(errors="replace")), list(some)) for name, some in folders]

    def woken(self, kv: rpc.KeyValue) -> Woken | Missed | None:
        """The wake-up in a session's key; None if there is none, `Missed` if it can't be read."""
        if not kv.value:
            return None
        length, _, rest = kv.value.partition(b":")
        try:
            end = int(length)
            vm, value = rest[:end].decode(), rest[end:]
        except ValueError:
            return Missed()
        version = self.base + kv.mod_revision
        return Woken(vm=vm, version=version, value=value[1:] if value else None)


def lines_of(key: bytes) -> tuple[bytes, bytes]:
    """The keys of what stands behind the value at ``key``, as `Layout.around` gives them."""
    return key + b"/", key + b"0"


def letter(vm: str, value: bytes | None, readers: int) -> bytes:
    """A wake-up as the text of a session's key: "length of the name:name:value"."""
    name = vm.encode()
    sent = b""
    if value is not None and len(value) <= min(_LARGEST_SENT, _LARGEST_MAIL // readers):
        sent = b":" + value
    return b"%d:%b%b" % (len(name), name, sent)


# -- sessions -------------------------------------------------------------------------------------


def format_value(base: int, *, migrated: bool = False) -> bytes:
    """Return the value of the key ``format``."""
    return b"%b %d" % (_MIGRATED if migrated else b"%d" % FORMAT, base)


def _base(value: bytes) -> int | None:
    """The base in what ``format`` holds; None if that is not ours."""
    number, _, base = value.partition(b" ")
    return int(base) if number in (b"%d" % FORMAT, _MIGRATED) and base.isdigit() else None


def new_lease() -> int:
    """A lease's id that nobody has had: 62 bits of chance, never 0 (which means: you choose)."""
    return secrets.randbits(62) | 1 << 62


def session_id(client: str, lease: int, ttl: float) -> str:
    """An id that tells everybody its client, 16 hexadecimal digits, its lease and its TTL."""
    return f"{client}.{lease:016x}.{max(1, math.ceil(ttl * 1000))}"


def lease_of(session: str) -> int:
    """The lease in a session's id; 0 if it is no id of ours."""
    found = _SESSION.fullmatch(session)
    return int(found["lease"], 16) if found else 0


def seconds_left(session: str, found: rpc.RangeResponse) -> float:
    """Until ``session`` ends, at most, by the answer to `Layout.exists`: its TTL if it lives."""
    if not found.kvs:
        return 0.0
    known = _SESSION.fullmatch(session)
    if known is None or not found.kvs[0].lease:
        return math.inf  # somebody else has put it, without a lease
    return int(known["ttl_ms"]) / 1000


# -- parts of a transaction -----------------------------------------------------------------------

_TARGETS = {
    "mod_revision": rpc.Compare.MOD,
    "create_revision": rpc.Compare.CREATE,
    "version": rpc.Compare.VERSION,
}


def equal(key: bytes, **value: Any) -> rpc.Compare:
    """A compare: one of `_TARGETS` of ``key`` has this ``value``; 0: the key is not there."""
    ((target, _),) = value.items()
    return rpc.Compare(result=rpc.Compare.EQUAL, target=_TARGETS[target], key=key, **value)


def there(key: bytes) -> rpc.Compare:
    """A compare: ``key`` exists."""
    return rpc.Compare(
        result=rpc.Compare.GREATER, target=rpc.Compare.CREATE, key=key, create_revision=0
    )


def ranging(**asked: Any) -> rpc.RequestOp:
    """To read."""
    return rpc.RequestOp(request_range=rpc.RangeRequest(**asked))


def removing(keys: tuple[bytes, bytes]) -> rpc.RequestOp:
    """To delete a range."""
    delete = rpc.DeleteRangeRequest(key=keys[0], range_end=keys[1])
    return rpc.RequestOp(request_delete_range=delete)


def putting(**written: Any) -> rpc.RequestOp:
    """To write."""
    return rpc.RequestOp(request_put=rpc.PutRequest(**written))
