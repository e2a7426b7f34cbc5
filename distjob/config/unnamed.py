"""Find out whether settings name their store, or only fall back to a default.

Every default is local to this host, so two hosts that use it can hold the same VM.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Collection
from typing import Literal, NamedTuple

from distjob.config.tree import Node

log = logging.getLogger("distjob")
_ADDRESS_KEYS = {
    "redis": ("redis.url", "redis.sentinel", "redis.cluster"),
    "etcd": ("etcd.endpoints",),
    "zookeeper": ("zookeeper.hosts",),
}
"""Without any of its keys, a backend connects to localhost."""


class Unnamed(NamedTuple):
    """The part of a store's name that the settings lack, and a sentence with the remedy."""

    missing: Literal["backend", "section", "address"]
    remedy: str

    def warn(self) -> None:
        """Log that the store is the default file. A Python warning would fail under -W error."""
        # A default address is seldom used by accident: it fails unless this host has a server.
        if self.missing != "address":
            log.warning(
                "no store is named, so only this user on this host sees these jobs. %s", self.remedy
            )


def find_unnamed(
    root: Node, backend: str, sections: Collection[str], origin: str | None
) -> Unnamed | None:
    """Return what the settings ``root`` lack, or None if they name their store.

    Args:
        root: The settings as they were written.
        backend: The backend that they select.
        sections: The backends that have a section in them.
        origin: Their name in messages, or None if no settings were given.
    """
    if backend != "sqlite":
        keys = _ADDRESS_KEYS.get(backend, ())
        if keys and not any(map(root.find, keys)):
            return Unnamed("address", f"Add {keys[0]} for the store that all hosts share")
        return None
    if "sqlite" in sections:
        return None
    if sections:  # A server's section was added to a template, whose `backend` line has stayed.
        name = min(sections)
        return Unnamed(
            "section", f"The section '{name}:' is ignored: set 'backend: {name}', or add 'sqlite:'"
        )
    if root.find("backend"):
        return None
    if origin:
        return Unnamed(
            "backend", f"In {origin}, add a section such as 'redis:', or 'backend: sqlite'"
        )
    if "DISTJOB_CONFIG" in os.environ:
        return Unnamed("backend", "DISTJOB_CONFIG is empty: set it to the settings file")
    return Unnamed(
        "backend",
        "Name one with --config, connect(FILE) or DISTJOB_CONFIG, which cron and sudo drop",
    )
