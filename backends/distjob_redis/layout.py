"""The keys, and how values, sessions and wake-ups are written. Pure.

    distjob:{namespace}:identity            a random UUID, see `distjob.backend.identity`
    distjob:{namespace}:format              number of this layout, the same for all controllers
    distjob:{namespace}:version             the last version given out; all that an idle VM leaves
    distjob:{namespace}:epoch               replication id, pause and TTLs in use: see epoch.lua
    distjob:{namespace}:vm:<name>           "version:value", and behind it what was appended
    distjob:{namespace}:session:<client>.n  "number:secret:ttl:owner", expires with the session
    distjob:{namespace}:session:<client>    the client's channel; no key

The braces put all keys of a namespace into one hash slot. Where VMs are spread over several shards,
each is a slot of its own (see agreement.py): every key has ``{namespace:shard}`` in place of the
above. *number* says how often the session was settled: a commit names it, and is refused once it
was raised. *secret* comes with each wake-up of the session, as whoever may publish needs no key.
*ttl*, in milliseconds, tells a session that the server's clock keeps for too long.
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

from distjob.backend.appending import appended
from distjob.backend.settling import FIRST
from distjob.errors import RecordError
from distjob.store import (
    ABSENT,
    Committed,
    Ended,
    Event,
    Gone,
    Marked,
    Missed,
    Paused,
    Reply,
    Settled,
    Stale,
    Versioned,
    Woken,
)

FORMAT = 2
"""Number of this layout; raised when an older distjob could not read a newer one's keys."""
_NOTHING = Versioned(version=ABSENT, value=None)
_FAREWELL = b"ended:"
_PUT = 1
"""What the answer of `APPEND` begins with if it has done so."""
MADE = b"made"
"""The first item of the reply to a commit of a replicated value."""
SETTLED, _PAUSED = -1, -2
"""The first items of the replies to a commit that was overtaken by a settling, or paused."""
MAY_HAVE_LOST = "Redis has restarted or failed over, and may have lost grants that are still in use"
_TTL = re.compile(rb"\d+:\w*:(\d+):")


class Script(NamedTuple):
    """A Lua script, which a server carries out in one step."""

    text: str
    digest: str

    @classmethod
    def load(cls, *names: str) -> Script:
        """The script that these files make, one behind the other."""
        ours = files(__package__)
        text = "".join(ours.joinpath(name).read_text(encoding="utf-8") for name in names)
        return cls(text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())


COMMIT = Script.load("clock.lua", "version.lua", "epoch.lua", "commit.lua")
APPEND = Script.load("clock.lua", "version.lua", "append.lua")
REGISTER = Script.load("clock.lua", "epoch.lua", "register.lua")
SETTLE, OVERDUE = Script.load("settle.lua"), Script.load("overdue.lua")


class Layout:
    """The keys of one shard; ``shard`` None: all of the namespace is in one."""

    def __init__(self, namespace: str, shard: int | None = None) -> None:
        # A brace would end the hash tag early, a star would match other keys in a scan.
        name = quote(namespace, safe="", errors="surrogatepass")
        tag = name if shard is None else f"{name}:{shard}"
        self.prefix = f"distjob:{{{tag}}}:".encode()
        self.format, self.identity = self.prefix + b"format", self.prefix + b"identity"
        self.version = self.prefix + b"version"
        self.epoch = self.prefix + b"epoch"
        self.vms = self.prefix + b"vm:"
        self._sessions = self.prefix + b"session:"
        self.publish: tuple[str, ...] = ()
        """What to wake with; nothing: PUBLISH."""

    def vm(self, vm: str) -> bytes:
        """Where the value of ``vm`` stands."""
        return self.vms + vm.encode()

    def vm_of(self, key: bytes, errors: str = "strict") -> str:
        """The VM whose value ``key`` holds. Raises `ValueError` if it is the key of none."""
        if not key.startswith(self.vms):
            raise ValueError(key)
        return key[len(self.vms) :].decode(errors=errors)

    def session(self, session: str) -> bytes:
        """What is there while ``session`` lives; of a client, its channel."""
        return self._sessions + session.encode()

    def farewell(self, session: str) -> tuple[Any, ...] | None:
        """The command that tells a client that ``session`` has ended; None if it is no id of ours.

        Without its secret, which has ended with it: so it is a question, not an answer.
        """
        client, dot, number = session.rpartition(".")
        if not (dot and number.isascii() and number.isdigit()):
            return None
        message = _FAREWELL + number.encode()
        return (*(self.publish or ("PUBLISH",)), self.session(client), message)

    def commit(
        self,
        vm: str,
        expected: int,
        value: bytes | None,
        sessions: Sequence[str],
        number: int = FIRST,
    ) -> tuple[Any, ...]:
        """What `COMMIT` is given; ``sessions``: the author, whose ``number`` it is, and whom to
        wake."""
        marks = b""
        if isinstance(value, Marked):
            marks = b"x" * value.exclusive + b"r" * value.replicated
        return (
            len(sessions) + 3,
            self.version,
            self.vms + vm.encode(),
            self.session(sessions[0]),
            self.epoch,
            *map(self.session, sessions[1:]),
            expected,
            b"" if value is None else b":" + value,
            number,
            marks,
            *self.publish,
        )

    def append(self, vm: str, line: bytes, session: str, number: int = FIRST) -> tuple[Any, ...]:
        """What `APPEND` is given; ``session``: the author, whose ``number`` it is."""
        return 3, self.version, self.vm(vm), self.session(session), line, number


def session_value(secret: str, ttl: int, owner: str) -> bytes:
    """What a new session's key holds; ``ttl`` in milliseconds."""
    return f"{FIRST}:{secret}:{ttl}:{owner}".encode()


def ttl_of(value: bytes | None) -> float:
    """Seconds for which the session with this value is renewed; infinite: it does not say."""
    found = _TTL.match(value or b"")
    return int(found[1]) / 1000 if found else math.inf


def replied(answer: Any, vm: str, sessions: Sequence[str]) -> Reply:
    """What `COMMIT` has answered. Raises `RecordError`."""
    if isinstance(answer, int):
        return Committed(version=answer)
    if not isinstance(answer, list):
        current = versioned(answer, vm)
        return Stale(version=current.version, value=current.value)
    if answer[0] == MADE:
        return Committed(version=answer[1])
    if answer[0] == _PAUSED:
        return Paused(seconds=answer[1] / 1e6, why=MAY_HAVE_LOST)
    return refused(answer, sessions)


def put_behind(answer: Any, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
    """What `APPEND` has answered for this ``line``. Raises `RecordError`."""
    if not isinstance(answer, list):
        return versioned(answer, vm)
    if answer[0] != _PUT:
        return refused(answer, (author,))
    _, version, held = answer
    before = versioned(held, vm)
    return Versioned(version=version, value=appended(before.value or b"", before.version, line))


def refused(answer: list[int], sessions: Sequence[str]) -> Gone | Settled:
    """Why `COMMIT` or `APPEND` has done nothing."""
    if answer[0] < 0:
        return Settled()
    return Gone(sessions=frozenset(sessions[place] for place in answer))


def versioned(held: bytes | None, vm: str) -> Versioned:
    """What a VM's key holds: "version:value", or nothing. Raises `RecordError`."""
    if held is None:
        return _NOTHING
    version, colon, value = held.partition(b":")
    if not colon or not version.isdigit():
        raise strange(vm, repr(held[:40]))
    return Versioned(version=int(version), value=value)


def strange(vm: str, what: str) -> RecordError:
    """Somebody else has put ``what`` under the key of ``vm``."""
    return RecordError(
        f"Redis holds something else than a record for VM {vm!r}: {what}: delete the VM's key when "
        "nobody works on the VM"
    )


class Post:
    """How wake-ups of the client ``name`` are read: "n:secret:length:key" + "version:value".

    And farewells: "ended:n".
    """

    def __init__(self, layout: Layout, name: str, secret: str) -> None:
        self._layout = layout
        self._name = name
        self._secret = secret.encode()

    def read(self, message: bytes) -> tuple[str, Event] | None:
        """The session that is meant, and the event; None: it was not a commit that has sent it."""
        bereft = message.startswith(_FAREWELL)
        number, _, rest = message.removeprefix(_FAREWELL).partition(b":")
        if not number.isdigit():
            return None
        session = f"{self._name}.{number.decode()}"
        if bereft:
            return session, Ended(session)
        secret, _, rest = rest.partition(b":")
        if not hmac.compare_digest(secret, self._secret):
            return None
        try:
            length, rest = rest.split(b":", 1)
            key, held = rest[: int(length)], rest[int(length) :]
            version, _, value = held.partition(b":")
            woken = Woken(self._layout.vm_of(key), int(version), value if b":" in held else None)
        except ValueError:  # by a server that is broken: whoever waits reads
            return session, Missed()
        return session, woken
