"""The operations that containers and virtual machines share."""

from __future__ import annotations

import json
import shlex
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from support import wait
from support.stock.images import FIRMWARE

CONFIG = "/etc/distjob/distjob.yaml"
SETUP = f"distjob libvirt setup --config {CONFIG}"
SYNC = "systemctl start distjob-libvirt-sync.service"
_GUEST = f"""<domain type='qemu'><name>{{}}</name><uuid>{{}}</uuid><memory unit='MiB'>16</memory>
<os><type arch='x86_64' machine='pc'>hvm</type>
<loader type='rom' readonly='yes'>{FIRMWARE}</loader></os>
<devices><controller type='usb' model='none'/><memballoon model='none'/></devices></domain>"""


def until(condition: Callable[[], object], seconds: float = 300) -> None:
    """Poll every 0.5 s for a condition that is expensive to check."""
    wait.until(condition, seconds, interval=0.5)


class Host(ABC):
    """A host that runs shell scripts as root, with ``set -e``."""

    @abstractmethod
    def execute(self, script: str) -> tuple[int, str]:
        """Return the exit code of a script, and its stdout and stderr together."""

    def run(self, script: str) -> str:
        """Return the output of a script that must succeed."""
        code, output = self.execute(script)
        assert code == 0, f"{script!r} exited with {code}: {output}"
        return output

    def fails(self, script: str) -> str:
        """Return the output of a script that must fail."""
        code, output = self.execute(script)
        assert code != 0, f"{script!r} succeeded: {output}"
        return output

    def works(self, script: str) -> bool:
        """Return whether a script succeeds."""
        return self.execute(script)[0] == 0

    def write(self, path: str, text: str) -> None:
        """Write a file."""
        self.run(f"printf %s {shlex.quote(text)} >{path}")

    def use_store(self, address: str) -> None:
        """Name the Redis at ``address`` in `CONFIG`."""
        settings = {"redis": {"url": f"redis://{address}"}, "session": {"ttl": 60}}
        self.write(CONFIG, json.dumps(settings))

    def await_boot(self) -> None:
        """Wait until systemd has started all units. libvirt may still be starting guests."""
        until(
            lambda: self.works("systemctl is-system-running --wait | grep -Ex 'running|degraded'")
        )

    def define(self, *guests: str) -> None:
        """Define guests. A name has the same UUID on all hosts."""
        for name in guests:
            self.write("/tmp/guest.xml", _GUEST.format(name, uuid.uuid5(uuid.NAMESPACE_DNS, name)))
            self.run("virsh define /tmp/guest.xml")

    @contextmanager
    def listening(self) -> Iterator[str]:
        """Give the daemon a TCP port, and yield its URI."""
        self.run(
            "systemd-run --collect --unit=incoming --socket-property=ListenStream=127.0.0.2:16509"
            " /usr/lib/systemd/systemd-socket-proxyd /run/libvirt/libvirt-sock"
        )
        try:
            yield "qemu+tcp://127.0.0.2/system"
        finally:
            self.run("systemctl stop 'incoming.*'")

    def running(self) -> set[str]:
        """Return the names of the guests that are running, and not paused."""
        return set(self.run("virsh list --name --state-running").split())

    def placements(self) -> list[dict[str, Any]]:
        """Return all placements in the store."""
        return json.loads(self.run(f"distjob --config {CONFIG} placement ls --json 2>/dev/null"))

    def claims(self) -> dict[str, list[str]]:
        """Return the hosts that claim each guest in the store, by the guest's name."""
        return {one["name"]: [each["host"] for each in one["claims"]] for one in self.placements()}

    def journal(self) -> str:
        """Return the last messages of libvirt and distjob."""
        return self.execute("journalctl -n 80 -u 'libvirt*' -u 'distjob*'")[1]
