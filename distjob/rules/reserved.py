"""Reserved names, and the names by which messages refer to the records stored under them.

A reserved name is the store key of a record that is not a VM's; see `distjob._keys` for its form.
"""

from __future__ import annotations

from distjob._keys import HISTORIES, MIN_KEY_CHARS, PLACEMENTS, RESOURCES, KeySpace, is_reserved

__all__ = [
    "HISTORIES",
    "MIN_KEY_CHARS",
    "PLACEMENTS",
    "RESOURCES",
    "KeySpace",
    "is_reserved",
    "noun",
    "public_name",
    "subject",
    "without_key",
]


def public_name(key: str) -> str:
    """Return the name by which users know the VM or the resource that is stored under ``key``."""
    return RESOURCES.name_of(key) or key


def noun(key: str) -> str:
    """Return ``VM`` or ``resource``, whichever is stored under ``key``."""
    return "VM" if RESOURCES.name_of(key) is None else "resource"


def subject(key: str) -> str:
    """Return ``VM 'name'`` or ``resource 'name'``, for the start of a message."""
    return f"{noun(key)} {public_name(key)!r}"


def without_key(message: str, key: str) -> str:
    """Replace a resource's ``key`` in the message of a backend, which takes it for a VM's name."""
    return message.replace(f"VM {key!r}", subject(key)).replace(key, public_name(key))
