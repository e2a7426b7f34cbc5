"""Reserved names: the store keys of the records that do not belong to a VM's jobs.

A user's VM name has at most 255 bytes, so a key of exactly 256 bytes cannot collide with one. Each
kind of record has its own `KeySpace` among these keys. The key contains the whole name, so the
name can be recovered without the value.

The keys are stored data and must not change. This module is outside `distjob.rules` because
`distjob.errors` needs it, and backends import that. Other code uses `distjob.rules.reserved`.
"""

from __future__ import annotations

from typing import NamedTuple

KEY_BYTES = 256
MIN_KEY_CHARS = KEY_BYTES // 4
"""Shorter names are not reserved. Testing this first saves a call for the usual VM names."""


class KeySpace(NamedTuple):
    """The reserved names of one kind of record.

    A key is ``<prefix><name>:``, padded with dots. If the name is too long for that, the key is
    ``<mark><name>``, padded with dots, where the mark is one character that tells their number.
    """

    prefix: str
    marks: str = ""
    """The mark for 0, 1, 2, ... dots. No other reserved name may begin with one of them."""

    @property
    def max_prefixed_bytes(self) -> int:
        """The length of the longest name whose key begins with `prefix`."""
        return KEY_BYTES - len(self.prefix) - len(":")

    def key_of(self, name: str) -> str:
        """Return the key for ``name``, which has at most 255 bytes."""
        size = len(name.encode())
        if size <= self.max_prefixed_bytes:
            return f"{self.prefix}{name}:{'.' * (self.max_prefixed_bytes - size)}"
        dots = KEY_BYTES - 1 - size
        return f"{self.marks[dots]}{name}{'.' * dots}"

    def name_of(self, key: str) -> str | None:
        """Return the name that is stored under ``key``, or None for a key of another kind."""
        if not is_reserved(key):
            return None
        if key.startswith(self.prefix):
            return key.removeprefix(self.prefix).rpartition(":")[0]
        dots = self.marks.find(key[0])
        return None if dots < 0 else key[1 : len(key) - dots]


PLACEMENTS = KeySpace("placement:")
RESOURCES = KeySpace("resource:", "012345678")
HISTORIES = KeySpace("history:", "ABCDEFGH")


def is_reserved(key: str) -> bool:
    """Return whether ``key`` is a reserved name of any kind."""
    return len(key.encode(errors="surrogatepass")) == KEY_BYTES
