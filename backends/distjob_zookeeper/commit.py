"""What is written into ZooKeeper, each in one multi. Does no IO.

All of a multi holds, or nothing does; all nodes that it writes carry its zxid, of which the new
version is made.

    first value    check author   create VM, create life, set VM                        set wake-ups
    next value     check author   check life, set VM, delete lines                      set wake-ups
    removal        check author   set VM, delete lines, delete life, delete VM          set wake-ups
    none to none   check author   create VM, set VM, delete VM                          set wake-ups
    a line         check author   set life, create line
    gathering                     check life, set VM, delete lines

"Set VM" compares the data version of the VM's node, "check" and "delete life" that of its life.
Where a node is made or deleted one is set as well, since of these kazoo tells no zxid. What has to
be compared is known from the version that was given out (`layout.Version`), so that no commit reads
first. See `layout` for the nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from kazoo.exceptions import NoNodeError, NotEmptyError

from distjob.backend.source import Fault
from distjob.errors import RecordError
from distjob.store import ABSENT, Committed, Versioned
from distjob_zookeeper.client.requests import Refused
from distjob_zookeeper.layout import (
    LARGEST,
    PACKET,
    SENT_ALONG,
    Layout,
    Version,
    packed,
    wakeup,
)

GATHERED = 50
"""So many lines are put into the value itself, by who has appended the last of them. A commit
deletes the nodes of those that are left, whose names are the lines: a thousand may be more than a
server takes at once, and then nobody could commit any more."""


class Commit:
    """What is to be committed, but for the author's check, which comes first.

    ``expected`` is `ABSENT` or a `Version`; ``life`` is for a VM that has none.
    """

    def __init__(
        self,
        layout: Layout,
        vm: str,
        expected: int,
        value: bytes | None,
        *,
        wake: Collection[str],
        life: str,
    ) -> None:
        self.path = layout.vm(vm)
        self.wake = {layout.wake(session): session for session in wake}
        self.wakes_at = 0
        """The place of the first wake-up in the multi."""
        self._set_at = 0
        self._layout = layout
        self._vm = vm
        self._value = value
        self._expected = expected if isinstance(expected, Version) else None
        """None: the VM's node is not there, and has to be made."""
        self._old = self._expected or Version(ABSENT, life, 0)
        self._new = Version(ABSENT, self._old.life, self._old.number + 1, self._old.lines)
        self._data = b"" if value is None else packed(self._old.life, value)
        along = None if value is None or len(value) * len(self.wake) > SENT_ALONG else value
        self._note = wakeup(vm, along, self._new, removed=value is None)
        self._measure()

    def build(self, steps: Any) -> None:
        """Add its operations to a multi."""
        life, old = f"{self.path}/{self._old.life}", self._old
        if self._expected is None:
            steps.create(self.path)
            if self._value is not None:
                steps.create(life)
        elif self._value is not None:
            steps.check(life, old.lines)
        self._set_at = len(steps.operations)
        steps.set_data(self.path, self._data, old.number)
        for node in old.behind:
            steps.delete(f"{self.path}/{node}")
        if self._value is None:
            if self._expected is not None:
                steps.delete(life, old.lines)
            steps.delete(self.path)
        self.wakes_at = len(steps.operations)
        for path in self.wake:
            steps.set_data(path, self._note)

    def done(self, results: list[Any]) -> Committed:
        """The reply to a multi that was carried out."""
        stat = results[self._set_at]
        if self._value is None:
            return Committed(self._layout.base + stat.mzxid)
        new = self._new
        return Committed(Version(self._layout.base + stat.mzxid, new.life, new.number, new.lines))

    def lacks_folder(self, refused: Refused) -> bool:
        """Whether the multi failed because somebody has deleted the folder of all VMs."""
        no_node = isinstance(refused.error, NoNodeError)
        return no_node and self._expected is None and refused.place == 1

    def judge(self, refused: Refused, found: Versioned) -> None:
        """Raises `RecordError` if the VM's nodes are not as a commit leaves them.

        ``found``: what is there after the refusal. A zxid never comes back: so it can't be what
        was expected, unless somebody else has deleted or made a node below the VM's.
        """
        if isinstance(refused.error, NotEmptyError) or found.version == self._expected:
            msg = (
                f"VM {self._vm!r}: somebody has changed what is below the node {self.path} of "
                "ZooKeeper: delete it, with all below it, when nobody works on the VM"
            )
            raise RecordError(msg)
        if self.lacks_folder(refused):
            msg = f"VM {self._vm!r}: somebody deletes the folder of {self.path} of ZooKeeper"
            raise Fault(msg)

    def _measure(self) -> None:
        """A server drops the connection, with all that is under way, at what is too long."""
        value = len(self._value or b"")
        size = value + 3 * len(self.path) + 1024
        size += sum(len(path) + len(self._note) + 32 for path in self.wake)
        size += _deleted(self.path, self._old)
        if value > LARGEST or size > PACKET:
            msg = (
                f"VM {self._vm!r}: a commit of {size} bytes: a value of {value}, with its "
                f"{len(self.wake)} wake-ups; ZooKeeper takes {LARGEST}, and {PACKET} in all"
            )
            raise RecordError(msg, too_large=True)


def gathering(layout: Layout, vm: str, found: Versioned) -> Callable[[Any], None] | None:
    """What has the VM's node hold all that was ``found``, and leaves no node for a line of it.

    Lines that come meanwhile stand behind those. It does nothing if somebody has committed. None:
    it is too long by now; or there is no such node any more, so that nothing would tell of which
    version the last commit was.
    """
    path, old, value = layout.vm(vm), found.version, found.value
    if value is None or not isinstance(old, Version) or not old.behind:
        return None
    if len(value) + _deleted(path, old) > PACKET:
        return None

    def build(steps: Any) -> None:
        steps.check(f"{path}/{old.life}", -1)  # whatever its version
        steps.set_data(path, packed(old.life, value), old.number)
        for node in old.behind:
            steps.delete(f"{path}/{node}")

    return build


def trimming(layout: Layout, vm: str, version: int) -> Callable[[Any], None] | None:
    """Return a multi that deletes the newest lines if they take over half a packet, else None.

    A commit deletes all lines in one request. If they do not fit, no commit can succeed, however
    small its value. The lines are then lost, as after a fail-over of a replicated store: clients
    request their jobs again, and remove tickets that came back.
    """
    path = layout.vm(vm)
    if not isinstance(version, Version) or (excess := _deleted(path, version) - PACKET // 2) <= 0:
        return None

    def build(steps: Any) -> None:
        steps.check(f"{path}/{version.life}", -1)
        steps.check(path, version.number)
        size = 0
        for node in reversed(version.behind):
            steps.delete(f"{path}/{node}")
            size += len(path) + len(node) + 32
            if size >= min(excess, PACKET // 2):
                return

    return build


def _deleted(path: str, version: Version) -> int:
    """Bytes that it takes to delete the lines of this version."""
    return sum(len(path) + len(node) + 32 for node in version.behind)
