"""The operations of the libvirt campaign. Each one runs in a process: a controller or virsh."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.fixtures.hosts import HookedHost
from support.servers import require_libvirt

START, STOP = "start", "stop"
SECOND_START = "second start"
"""A start on one host, while the guest was last seen running on the other one."""
PEER_TO_PEER, MANAGED = "peer-to-peer migration", "managed migration"
OFFLINE, ABORTED = "offline migration", "aborted migration"
LIVE_MIGRATIONS = (PEER_TO_PEER, MANAGED, ABORTED)
KINDS = (START, SECOND_START, STOP, PEER_TO_PEER, MANAGED, OFFLINE, ABORTED)
TOOLS = ("wrapper", "virsh")
ENVIRONMENT = os.environ | {"LC_ALL": "C", "LIBVIRT_AUTOSTART": "0"}
_OUTCOMES = {
    "refused": r"is on host '|error: WrongHost",  # by the hook, or already by the wrapper
    "aborted": r"canceled by client",
    "job not granted": r"error: JobTimeout",
    "lease lost": r"error: LeaseLost",
    "store unreachable": r"error: (BackendUnavailable|OutcomeUnknown)|cannot read the state of",
    "libvirt error": r"(?m)^error: (libvirtError|[a-z]|[A-Z][a-z]+ )",
    "other error": r"",
}
"""The outcomes of a failed operation, with a pattern for its stderr. The first match counts."""


@dataclass
class Operation:
    """One call on the host ``source``. Live migrations are throttled to 1 MiB/s."""

    kind: str
    tool: str
    guest: str
    source: HookedHost
    target: HookedHost
    peer_to_peer: bool = False
    asyncio: bool = False

    def __str__(self) -> str:
        tool = "asyncio wrapper" if self.tool == "wrapper" and self.asyncio else self.tool
        return f"{self.kind} of {self.guest} on {self.source.name} by {tool}"

    @property
    def expected(self) -> str:
        """The outcome if nothing interferes."""
        return {SECOND_START: "refused", ABORTED: "aborted"}.get(self.kind, "ok")

    def outcome(self, returncode: int, stderr: str) -> str:
        """Return the outcome of the operation after its process has exited."""
        if returncode in (0, -signal.SIGKILL):
            return "killed" if returncode else "ok"
        if self.tool == "wrapper" and returncode != 3:
            return "crashed"
        return next(name for name, pattern in _OUTCOMES.items() if re.search(pattern, stderr))

    def virsh(self) -> list[str]:
        """Return the command that makes the call with virsh."""
        virsh = ["virsh", "--connect", self.source.uri]
        if self.kind in (START, SECOND_START, STOP):
            return [*virsh, "destroy" if self.kind == STOP else "start", self.guest]
        options = ["--live", "--bandwidth", "1", "--migrateuri", self.target.migration_uri()]
        if self.kind == OFFLINE:
            options = ["--offline", "--persistent"]
        if self.peer_to_peer:
            options.append("--p2p")
        return [*virsh, "migrate", *options, self.guest, self.target.uri]

    def controller(self, store: Mapping[str, Any], wait: float) -> list[str]:
        """Return the command that makes the call with the wrapper."""
        libvirt = require_libvirt()
        flags = libvirt.VIR_MIGRATE_LIVE
        parameters = {"migrate_uri": self.target.migration_uri(), "bandwidth": 1}
        if self.kind == OFFLINE:
            flags, parameters = libvirt.VIR_MIGRATE_OFFLINE | libvirt.VIR_MIGRATE_PERSIST_DEST, {}
        migrate = "migrateToURI3" if self.peer_to_peer else "migrate3"
        request = {
            "call": {START: "create", SECOND_START: "create", STOP: "destroy"}.get(
                self.kind, migrate
            ),
            "guest": self.guest,
            "source": self.source.uri,
            "target": self.target.uri,
            "parameters": parameters,
            "flags": flags | (libvirt.VIR_MIGRATE_PEER2PEER if self.peer_to_peer else 0),
            "asyncio": self.asyncio,
            "store": store,
            "wait": wait,
        }
        return [sys.executable, str(Path(__file__).with_name("controller.py")), json.dumps(request)]


def release(controller: subprocess.Popen[str]) -> None:
    """Let a controller that is ready make its call."""
    with suppress(BrokenPipeError), controller.stdin as stdin:  # it could not connect
        stdin.write("\n")
