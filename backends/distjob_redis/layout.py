"""The Redis keys, and the encoding of values, sessions, script calls and wake-ups. No I/O.

    distjob:{namespace}:identity            a random UUID; see `distjob.backend.identity`
    distjob:{namespace}:format              the number of this layout, shared by all controllers
    distjob:{namespace}:version             the last version issued; see version.lua
    distjob:{namespace}:epoch               replication id, pause and TTLs in use; see epoch.lua
    distjob:{namespace}:vm:<name>           "version:value", followed by appended log entries
    distjob:{namespace}:ranges              a sorted set with the values of all ranges
    distjob:{namespace}:session:<client>.n  "number:secret:ttl:owner"; expires with the session
    distjob:{namespace}:session:<client>    the client's pub/sub channel (not a key)

The braces put all keys of a namespace into one hash slot. With several shards, each shard has its
own slot and its keys use ``{namespace:shard}`` instead; see agreement.py.

A member of the sorted set is "range:name", the byte 255 and "version:value". UTF-8 never has that
byte. All scores are 0, so Redis orders the members by their bytes, and finds a value or a page in
logarithmic time. A hash for each range would add thousands of keys to every SCAN, and a cursor of
HSCAN is not valid after a restart or a fail-over.

The fields of a session:

- *number* is the settle number. Settling increases it, and commits with an older one are rejected.
- *secret* authenticates the session's wake-ups, because publishing needs no access to any key.
  It is hexadecimal. It starts with a capital "F", without which distjob 0.11.0 raises no stage.
- *ttl*, in milliseconds, lets others detect a session that the server's clock keeps alive too long.

A VM's key and a member of the sorted set are deleted with their value. The epoch drops a TTL that
has not been in use for two TTLs. Versions and settle numbers are Lua numbers, which are exact below
2**53. Versions follow the clock in microseconds, and so reach that limit in the year 2255.
"""

from __future__ import annotations

import hashlib
import hmac
import math
import re
from collections.abc import Sequence
from importlib.resources import files
from typing import Any, NamedTuple
from urllib.parse import quote

from distjob._util.keys import describe_key
from distjob.backend.appending import appended
from distjob.backend.settling import FIRST
from distjob.errors import RecordError
from distjob.ranges import Page, Stage
from distjob.store import (
    ABSENT,
    Committed,
    Ended,
    Entry,
    Event,
    Gone,
    Marked,
    Missed,
    Paused,
    Reply,
    Settled,
    Stale,
    Unreadable,
    Versioned,
    Woken,
)

FORMATS = {Stage.RESERVED_NAMES: 2, Stage.MOVING: 3, Stage.RANGES: 4}
"""The number of the layout at each stage. A client refuses a number that it does not know."""
SECRET_PREFIX = "F"  # noqa: S105
_END_OF_NAME = b"\xff"
_NO_VALUE = Versioned(version=ABSENT, value=None)
_ENDED_PREFIX = b"ended:"
_APPENDED = 1
"""The first item of the reply to a successful `APPEND`."""
REPLICATED_COMMIT = b"made"
"""The first item of the reply to a commit that the client must wait for the replicas to confirm."""
SETTLED, _PAUSED = -1, -2
"""The first items of the replies to a commit that was rejected by a settle, or paused."""
PAUSE_REASON = "Redis has restarted or failed over, and may have lost grants that are still in use"
_TTL = re.compile(rb"\d+:\w*:(\d+):")


class Script(NamedTuple):
    """A Lua script and its SHA-1 digest for EVALSHA."""

    text: str
    digest: str

    @classmethod
    def load(cls, *names: str) -> Script:
        """Return the script that consists of these package files, concatenated in order."""
        package = files(__package__)
        text = "".join(package.joinpath(name).read_text(encoding="utf-8") for name in names)
        return cls(text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())


COMMIT = Script.load("full.lua", "clock.lua", "version.lua", "epoch.lua", "commit.lua")
APPEND = Script.load("full.lua", "clock.lua", "version.lua", "append.lua")
REGISTER = Script.load("full.lua", "clock.lua", "epoch.lua", "register.lua")
OPEN, SETTLE = Script.load("full.lua", "open.lua"), Script.load("full.lua", "settle.lua")
OVERDUE, STAGE = Script.load("overdue.lua"), Script.load("stage.lua")
COMMIT_RANGE = Script.load("full.lua", "clock.lua", "version.lua", "epoch.lua", "range.lua")


class Layout:
    """The keys of one shard. ``shard`` is None if the namespace has only one."""

    def __init__(self, namespace: str, shard: int | None = None) -> None:
        # Quote the name: a brace would end the hash tag, and a star would match other keys in a
        # SCAN.
        name = quote(namespace, safe="", errors="surrogatepass")
        tag = name if shard is None else f"{name}:{shard}"
        self.prefix = f"distjob:{{{tag}}}:".encode()
        self.format, self.identity = self.prefix + b"format", self.prefix + b"identity"
        self.version, self.ranges = self.prefix + b"version", self.prefix + b"ranges"
        self.epoch = self.prefix + b"epoch"
        self.vms = self.prefix + b"vm:"
        self._sessions = self.prefix + b"session:"
        self.publish: tuple[Any, ...] = ()
        """The wake-up command as a script argument; empty means PUBLISH."""

    def vm(self, vm: str) -> bytes:
        """Return the key of a VM's value."""
        return self.vms + vm.encode()

    def vm_of(self, key: bytes, errors: str = "strict") -> str:
        """Return the VM name in ``key``. Raises `ValueError` if it is not a VM's key."""
        if not key.startswith(self.vms):
            raise ValueError(key)
        return key[len(self.vms) :].decode(errors=errors)

    def session(self, session: str) -> bytes:
        """Return the key of a session, or the channel of a client if given the client's name."""
        return self._sessions + session.encode()

    def ended_notification(self, session: str) -> tuple[Any, ...] | None:
        """Return the command that notifies a client that ``session`` has ended.

        The session's secret was deleted with it, so the message is unauthenticated and the client
        must verify it. Returns None if ``session`` is not a session id of this backend.
        """
        client, dot, number = session.rpartition(".")
        if not (dot and number.isascii() and number.isdigit()):
            return None
        message = _ENDED_PREFIX + number.encode()
        return (*(self.publish or ("PUBLISH",)), self.session(client), message)

    def commit_args(
        self,
        vm: str,
        expected: int,
        value: bytes | None,
        sessions: Sequence[str],
        number: int = FIRST,
    ) -> tuple[Any, ...]:
        """Return the EVAL arguments for `COMMIT`.

        ``sessions`` is the author (the session that writes), followed by the sessions to wake.
        ``number`` is the author's settle number. A `Marked` value sets flags: "x" rejects the
        commit while grants are paused after a data loss, "r" makes it wait for the replicas, and
        "t" lets a full server create the value.
        """
        flags = b""
        if isinstance(value, Marked):
            flags = b"x" * value.exclusive + b"r" * value.replicated + b"t" * value.transient
        return (
            str(len(sessions) + 3),
            self.version,
            self.vms + vm.encode(),
            self._sessions + sessions[0].encode(),
            self.epoch,
            *map(self.session, sessions[1:]),
            str(expected),
            b"" if value is None else b":" + value,
            str(number),
            flags,
            *self.publish,
        )

    def append_args(
        self, vm: str, entry: bytes, session: str, number: int = FIRST
    ) -> tuple[Any, ...]:
        """Return the EVAL arguments for `APPEND`. ``number`` is the session's settle number."""
        return 3, self.version, self.vm(vm), self.session(session), entry, number

    def commit_range_args(
        self,
        range_: str,
        name: str,
        expected: int,
        value: bytes | None,
        author: str,
        *,
        number: int,
        seen: Stage,
    ) -> tuple[Any, ...]:
        """Return the EVAL arguments for `COMMIT_RANGE`; ``seen`` is the author's stage."""
        keys = self.version, self.ranges, self.session(author), self.epoch, self.format
        flags = b"r" * (isinstance(value, Marked) and value.replicated)
        new = b"" if value is None else b":" + value
        start = _member_start(range_, name)
        return len(keys), *keys, expected, new, number, flags, start, FORMATS[seen]

    def read_range(self, range_: str, name: str) -> tuple[Any, ...]:
        """Return the command that reads one value; see `parse_member`."""
        start = _member_start(range_, name)
        return "ZRANGE", self.ranges, b"[" + start, b"(" + start + _END_OF_NAME, "BYLEX"

    def list_range(self, range_: str, cursor: str, limit: int) -> tuple[Any, ...]:
        """Return the command that reads one page; see `parse_page`."""
        start, end = f"({range_}:".encode() + bytes.fromhex(cursor), f"({range_};"
        return "ZRANGE", self.ranges, start, end, "BYLEX", "LIMIT", 0, limit

    def write_format(
        self, new: bytes, *, replace: bool = False, replication_id: bytes = b""
    ) -> tuple[Any, ...]:
        """Return the command that writes a missing format, and replies with the stored one.

        With ``replace``, it also replaces the layout whose number is lower by one, unless a
        ``replication_id`` is given and the server has another.
        """
        keys = self.format, self.version, self.ranges
        return "EVAL", STAGE.text, 3, *keys, new, "next" * replace, replication_id

    def range_probes(self) -> list[tuple[Any, ...]]:
        """Return commands that change nothing, but need the permissions for ranges."""
        key = self.ranges
        return [self.read_range("", ""), ("ZREM", key, ""), ("ZADD", key, "XX", 0, "")]


def _member_start(range_: str, name: str) -> bytes:
    return f"{range_}:{name}".encode() + _END_OF_NAME


def parse_member(members: Sequence[bytes], name: str) -> Versioned:
    """Parse the reply to `Layout.read_range`. Raises `RecordError` if the value is malformed."""
    return parse_value(members[0].partition(_END_OF_NAME)[2] if members else None, name)


def parse_page(members: Sequence[bytes], limit: int) -> Page:
    """Parse the reply to `Layout.list_range`. The cursor is the position after the last name."""
    entries: list[Entry] = []
    position = b""
    for member in members:
        encoded, end, stored = member.partition(b":")[2].partition(_END_OF_NAME)
        name, position = encoded.decode(errors="replace"), encoded + 2 * end
        try:
            entries.append((name, parse_value(stored, name)))
        except RecordError as error:
            entries.append((name, Unreadable(str(error))))
    return Page(entries, position.hex() if len(members) == limit else "")


def session_value(secret: str, ttl: int, owner: str) -> bytes:
    """Return the value of a new session's key. ``ttl`` is in milliseconds."""
    return f"{FIRST}:{secret}:{ttl}:{owner}".encode()


def ttl_of(value: bytes | None) -> float:
    """Return the TTL in seconds from a session key's value; infinity if it has none."""
    match = _TTL.match(value or b"")
    return int(match[1]) / 1000 if match else math.inf


def parse_commit_reply(reply: Any, vm: str, sessions: Sequence[str]) -> Reply:
    """Parse the reply of `COMMIT`. Raises `RecordError` if the VM's value is malformed."""
    if isinstance(reply, int):
        return Committed(version=reply)
    if not isinstance(reply, list):
        current = parse_value(reply, vm)
        return Stale(version=current.version, value=current.value)
    if reply[0] == REPLICATED_COMMIT:
        return Committed(version=reply[1])
    if reply[0] == _PAUSED:
        return Paused(seconds=reply[1] / 1e6, why=PAUSE_REASON)
    return _parse_rejection(reply, sessions)


def parse_append_reply(
    reply: Any, vm: str, entry: bytes, author: str
) -> Versioned | Gone | Settled:
    """Parse the reply of `APPEND` for ``entry``. Raises `RecordError` for a malformed value."""
    if not isinstance(reply, list):
        return parse_value(reply, vm)
    if reply[0] != _APPENDED:
        return _parse_rejection(reply, (author,))
    _, version, stored = reply
    before = parse_value(stored, vm)
    return Versioned(version=version, value=appended(before.value or b"", before.version, entry))


def _parse_rejection(reply: list[int], sessions: Sequence[str]) -> Gone | Settled:
    """Parse a reply of `COMMIT` or `APPEND` that reports ended sessions or a settle."""
    if reply[0] < 0:
        return Settled()
    return Gone(sessions=frozenset(sessions[index] for index in reply))


def parse_value(stored: bytes | None, vm: str) -> Versioned:
    """Parse a VM key's "version:value", or None. Raises `RecordError` if it is malformed."""
    if stored is None:
        return _NO_VALUE
    version, colon, value = stored.partition(b":")
    if not colon or not version.isdigit():
        raise foreign_data_error(vm, repr(stored[:40]))
    return Versioned(version=int(version), value=value)


def foreign_data_error(vm: str, description: str) -> RecordError:
    """Return the error for a VM key that holds foreign data, described by ``description``."""
    return RecordError(
        f"the Redis key of {describe_key(vm)} does not hold a record: {description}; delete the "
        "key when no controller is working on the VM"
    )


class MessageParser:
    """Parses the pub/sub messages for the client ``name``.

    A wake-up is "n:secret:length:key" + "version:value", and the end of a session is "ended:n". *n*
    is the suffix of the session id, and *length* is the length of the VM's key.
    """

    def __init__(self, layout: Layout, name: str, secret: str) -> None:
        self._layout = layout
        self._name = name
        self._secret = secret.encode()

    def parse(self, message: bytes) -> tuple[str, Event] | None:
        """Return the session and the event, or None if the message is invalid or forged."""
        has_ended = message.startswith(_ENDED_PREFIX)
        number, _, rest = message.removeprefix(_ENDED_PREFIX).partition(b":")
        if not number.isdigit():
            return None
        session = f"{self._name}.{number.decode()}"
        if has_ended:
            return session, Ended(session)
        secret, _, rest = rest.partition(b":")
        if not hmac.compare_digest(secret, self._secret):
            return None
        try:
            length, rest = rest.split(b":", 1)
            key, stored = rest[: int(length)], rest[int(length) :]
            version, _, value = stored.partition(b":")
            woken = Woken(self._layout.vm_of(key), int(version), value if b":" in stored else None)
        except ValueError:  # malformed by a faulty server: make the waiters read their records
            return session, Missed()
        return session, woken
