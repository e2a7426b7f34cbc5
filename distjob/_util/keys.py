"""The store keys of VMs, and the reserved names under which all other values are stored.

A user's VM name has at most 255 bytes, so a key of exactly 256 bytes cannot collide with one. Each
kind of value has its own `KeySpace` among these keys. The key contains the whole name, so the name
can be recovered without the value.

The keys are stored data and must not change. They are defined together because they must not
overlap, and outside `distjob.rules` because backends name them in their errors.
"""

from __future__ import annotations

from typing import NamedTuple

KEY_BYTES = 256

SWEEPER_NAME = "whoever holds this job sweeps".ljust(KEY_BYTES, ".")
"""The only reserved name of a VM. The client that holds its job sweeps the namespace."""


class KeySpace(NamedTuple):
    """The store keys of one kind of value.

    A key is ``<prefix><name>:``, padded with dots. If the name is too long for that, the key is
    ``<mark><name>``, padded with dots, where the mark is one character that tells their number.
    Without a prefix, the key is the name.
    """

    noun: str
    """The word for this kind in messages."""
    prefix: str = ""
    marks: str = ""
    """The mark for 0, 1, 2, ... dots. No other reserved name may begin with one of them."""

    @property
    def max_prefixed_bytes(self) -> int:
        """The length of the longest name whose key begins with `prefix`."""
        return KEY_BYTES - len(self.prefix) - len(":")

    def key_of(self, name: str) -> str:
        """Return the key for ``name``, which has at most 255 bytes."""
        if not self.prefix:
            return name
        size = len(name.encode())
        if size <= self.max_prefixed_bytes:
            return f"{self.prefix}{name}:{'.' * (self.max_prefixed_bytes - size)}"
        dots = KEY_BYTES - 1 - size
        return f"{self.marks[dots]}{name}{'.' * dots}"

    def name_of(self, key: str) -> str | None:
        """Return the name that is stored under ``key``, or None for a key of another kind."""
        if not is_reserved(key) or key == SWEEPER_NAME:
            return None if self.prefix else key
        if self.prefix and key.startswith(self.prefix):
            return key.removeprefix(self.prefix).rpartition(":")[0]
        dots = self.marks.find(key[0])
        return None if dots < 0 else key[1 : len(key) - dots]


VMS = KeySpace("VM")
RESOURCES = KeySpace("resource", "resource:", "012345678")
PLACEMENTS = KeySpace("the placement of VM", "placement:")
HISTORIES = KeySpace("the history of VM", "history:", "ABCDEFGH")
ANNOUNCEMENTS = KeySpace("the waiting requests of VM", "waiting:", "IJKLMNOP")


def is_reserved(key: str) -> bool:
    """Return whether ``key`` is a reserved name of any kind."""
    return len(key.encode(errors="surrogatepass")) == KEY_BYTES


def describe_key(key: str) -> str:
    """Name a store key in a message, as in ``VM 'web-1'`` or ``resource 'host-a/out'``."""
    for space in (RESOURCES, PLACEMENTS, HISTORIES, ANNOUNCEMENTS):
        if (name := space.name_of(key)) is not None:
            return f"{space.noun} {name!r}"
    return f"VM {key!r}"
