"""The nodes: where everything stands, and how values and wake-ups are written in them.

    distjob/<namespace>/format            the number of this layout, and the base of all versions
    distjob/<namespace>/identity          a random UUID, see `distjob.backend.identity`
    distjob/<namespace>/vm/<name>         <life>=<value>, with lines that were gathered behind it
    distjob/<namespace>/vm/<name>/<life>  empty; made and deleted with the node above it. Its data
                                          version counts the lines that were put behind the value
    distjob/<namespace>/vm/<name>/+<line><number>  the latest of these lines
    distjob/<namespace>/session/<id>      its owner's name; its data version counts settlings
    distjob/<namespace>/beat/<id>         empty; its data version counts renewals
    distjob/<namespace>/wake/<id>         the last wake-up; its data version counts wake-ups

**A VM without a value has no node.** ZooKeeper counts the versions of a node that was deleted and
made again from 0, so that a version alone could match by chance what another has written since.
Therefore each life of a VM, from its making to its removal, has a name that is never used twice:
a child of the VM's node bears it, and a commit checks that child beside the version. How many
lines there ever were in this life it checks in the same step, so that it misses none.

**A session is three ephemeral nodes**, made and deleted in one step, since each is compared by a
version of its own: who commits must be alive and not settled, who renews must not disturb who
commits, and who wakes neither. ``session/<id>`` is the session: while it is there, it lives.

**A version is the base and the zxid of the write.** The base is what the clock showed, in
microseconds, when the namespace was made: servers that were wiped count zxids from the start, but
versions go on rising. An election raises the zxid by 2**32, which is 72 minutes of the clock. No
session outlives the base that it began with: if the base is lost, so are its nodes. Where a backup
was restored, whoever knows later versions makes a new base, and ends all sessions in the same step.
A client that opens the only session raises the base, so that versions catch up with the clock.

Names are percent-encoded, "." too, which ZooKeeper would read as a relative path. Knows nothing
of kazoo, and does no IO.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from typing import Any, NamedTuple, Self
from urllib.parse import quote, unquote, unquote_to_bytes

from distjob.backend.appending import appended
from distjob.errors import RecordError
from distjob.store import ABSENT, Versioned, Woken

FORMAT = 4
"""Number of this layout; raised when an older distjob could not read a newer one's nodes."""
LAYOUT_1 = b"1"
"""The data of the node ``format`` in a namespace of distjob 0.1.0: see migration.py."""
LARGEST = 1_000_000
"""Bytes of a value. A server drops a connection that sends more than its jute.maxbuffer, 1 MiB."""
PACKET = 1_040_000
"""Bytes of a whole commit, with its wake-ups."""
SENT_ALONG = 65536
"""Bytes of wake-ups in one commit: beyond this the value is left out, and read by who is woken."""
ELECTION = 2**32
"""By so much, at most, an election raises the zxid."""
NOTHING = Versioned(ABSENT, None)
_DIGITS = 10
"""ZooKeeper puts a number with so many digits behind the name of a node, if asked to."""
_PLAIN = " !\"#$&'()*+,:;<=>?@[]^`{|}"
"""Besides letters and digits, what may stand in a node's name as it is."""


class Version(int):
    """What is told of a value as its version, and what a commit compares."""

    life: str
    """The VM's, in which it was written."""
    number: int
    """The data version of the VM's node."""
    lines: int
    """How many lines there were in this life."""
    behind: tuple[str, ...]
    """The nodes of those that stand behind the value."""

    def __new__(
        cls, version: int, life: str, number: int, lines: int = 0, behind: tuple[str, ...] = ()
    ) -> Self:
        made = super().__new__(cls, version)
        made.life, made.number, made.lines, made.behind = life, number, lines, behind
        return made


class Found(NamedTuple):
    """What a VM's nodes hold."""

    version: Version
    value: bytes


NEVER = Version(-1, "~", 0)
"""The version of no value."""


class Layout:
    """The paths of one namespace below ``chroot``, and what is read there."""

    def __init__(self, namespace: str, chroot: str = "") -> None:
        self.root = f"{chroot}/distjob/{encoded(namespace)}"
        self.format = f"{self.root}/format"
        self.identity = f"{self.root}/identity"
        self.vms = f"{self.root}/vm"
        self.sessions = f"{self.root}/session"
        self.beats = f"{self.root}/beat"
        self.wakes = f"{self.root}/wake"
        self.base = 0
        """The base of all versions, as it was read when a session began."""

    def vm(self, vm: str) -> str:
        return f"{self.vms}/{encoded(vm)}"

    def session(self, session: str) -> str:
        return f"{self.sessions}/{encoded(session)}"

    def beat(self, session: str) -> str:
        return f"{self.beats}/{encoded(session)}"

    def wake(self, session: str) -> str:
        return f"{self.wakes}/{encoded(session)}"

    def nodes(self, session: str) -> tuple[str, str, str]:
        """All of a session's; the first is the session."""
        return self.session(session), self.beat(session), self.wake(session)

    def agreed(self, data: bytes) -> bool:
        """Whether ``format`` holds the number of this layout; if so the base is kept."""
        if (base := _base(data)) is not None:
            self.base = base
        return base is not None

    def advance(self, data: bytes) -> None:
        """Keep the base in ``format`` if it is higher than the known one."""
        self.base = max(self.base, _base(data) or 0)

    def line(self, vm: str, text: bytes) -> str:
        """Where this line stands; ZooKeeper puts a number behind it, which rises."""
        return f"{self.vm(vm)}/+{quote(text, safe=_PLAIN)}"

    def found(self, vm: str, data: bytes, stat: Any, nodes: Collection[str] = ()) -> Found:
        """What a VM's node holds, with the ``nodes`` below it, if there is more than its life.

        All of it is of the moment of ``stat``. Raises `RecordError` if the value was not `packed`.
        """
        life, equals, value = data.partition(b"=")
        if not life or not equals or not life.isascii():
            msg = (
                f"ZooKeeper holds something else than a record for VM {vm!r}: {data[:40]!r}: "
                "delete its node, with all below it, when nobody works on the VM"
            )
            raise RecordError(msg)
        # cversion counts the children that were made and those that were deleted.
        lines = (stat.cversion + stat.numChildren) // 2 - 1
        committed = self.base + stat.mzxid
        behind = [node for node in nodes if node.startswith("+")]
        behind.sort(key=lambda node: node[-_DIGITS:])
        value = appended(value, committed, *(unquote_to_bytes(node[1:-_DIGITS]) for node in behind))
        last = self.base + max(stat.mzxid, stat.pzxid)
        version = Version(last, life.decode(), stat.version, lines, tuple(behind))
        return Found(version, value)

    def woken(self, data: bytes, zxid: int) -> Woken | None:
        """The `wakeup` in a session's node; None if something else is."""
        try:
            life, number, lines, name, written = data.split(b" ", 4)
            version = Version(self.base + zxid, life.decode("ascii"), int(number), int(lines))
        except ValueError:
            return None
        if written[:1] not in (b"", b"-", b"="):
            return None
        vm = decoded(name.decode(errors="replace"))
        if written == b"-":
            return Woken(vm, int(version), None)
        return Woken(vm, version, written[1:] if written else None)


def _base(data: bytes) -> int | None:
    """Return the base in the data of ``format``; None if it belongs to another layout."""
    number, _, base = data.partition(b" ")
    return int(base) if number == b"%d" % FORMAT and base.isdigit() else None


def agreement(now: int, known: int = 0) -> bytes:
    """What ``format`` is to hold, with a base above all versions.

    ``now``: what the clock shows; ``known``: the latest version that was given out and forgotten.
    After many elections that is ahead of the clock, and others may know a later one.
    """
    return b"%d %d" % (FORMAT, now if now > known else known + ELECTION)


def packed(life: str, value: bytes) -> bytes:
    """``value`` as a VM's node holds it."""
    return life.encode() + b"=" + value


def wakeup(vm: str, value: bytes | None, written: Version, *, removed: bool = False) -> bytes:
    """What a commit writes into the node of each session that it wakes.

    ``value``: None if there is none, which is ``removed``, or if it is left out. What is known of
    the version that is ``written`` goes with it, so that who is woken can commit without a read.
    """
    held = b"-" if removed else b"" if value is None else b"=" + value
    return f"{written.life} {written.number} {written.lines} {encoded(vm)} ".encode() + held


@lru_cache(maxsize=256)  # each commit names its VM and its author, most often those of the last
def encoded(name: str) -> str:
    """``name`` as the name of a node; any text, each another node, none of them ``~...``."""
    if not name:
        return "%"
    return quote(name, safe="").replace(".", "%2E").replace("~", "%7E")


def decoded(node: str) -> str:
    """The name that `encoded` made ``node`` of; its folder may stand before it."""
    return unquote(node.rpartition("/")[2], errors="replace")


def session_id(client: str, number: int, ttl: float) -> str:
    """An id that tells everybody its TTL."""
    return f"{client}-{number}-{round(ttl * 1000)}"


def ttl_of(session: str) -> float:
    """Seconds; what `session_id` wrote, 0.0 if it is no id of ours."""
    ttl_ms = session.rpartition("-")[2]
    return int(ttl_ms) / 1000 if ttl_ms.isascii() and ttl_ms.isdecimal() else 0.0
