"""Call the lock driver as libvirt does, but without a daemon."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import threading
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from distjob.hypervisor.markers import Markers
from support.fixtures.hosts import ROOT
from support.lock_driver import SOURCE, compile_c

SANITIZERS = ("-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
WITHOUT_ASLR = ("setarch", "-R")
"""The sanitizer of GCC 12 can crash at its start if the kernel randomizes many address bits."""


def status_text(
    pid: int | str, state: str, job: str = "", phase: str = "", *, lockstate: bool = False
) -> str:
    """Return a status file in the form of libvirt 9.0. The job began at 1700."""
    reason = "migration" if "migration" in job else "user"
    attributes = f"async='{job}'" + f" phase='{phase}'" * bool(phase)
    lines = (
        "<!--\nA comment.\n-->\n",
        f"<domstatus state='{state}' reason='{reason}' pid='{pid}'>",
        "  <lockstate>text</lockstate>" * lockstate,
        f"  <job type='none' {attributes} flags='0x1' asyncStarted='1700'/>" * bool(job),
        "  <domain type='qemu' id='1'>\n    <metadata>\n      <job async='other'/>",
    )
    return "\n".join(lines)


class Caller:
    """Makes libvirt's calls to a driver that is built with the sanitizers, each in a process.

    ``defines`` are further arguments for the compiler.
    """

    def __init__(self, folder: Path, *defines: str) -> None:
        self.socket, self.settings = folder / "agent", folder / "qemu-distjob.conf"
        self.markers, self.status = Markers(self.socket), folder / "libvirt/qemu/run/web.xml"
        self._folder, flags = folder, (*SANITIZERS, *defines)
        compile_c(*flags, "-shared", "-fPIC", "-o", folder / "distjob.so", SOURCE)
        main = ROOT / "tests/scripts/call_lock_driver.c"
        compile_c(*flags, "-rdynamic", "-o", folder / "call", main)
        self.reset()

    def reset(self) -> None:
        """Restore the settings, and remove the markers and the status file."""
        self.settings.write_text(f'socket = "{self.socket}"\n')
        for folder in self.markers.folder, self.status.parent:
            shutil.rmtree(folder, ignore_errors=True)
        self.markers.folder.mkdir()
        self.prefix: tuple[str, ...] = ()
        """A command that runs each call."""

    def save_status(self, text: str) -> None:
        self.status.parent.mkdir(parents=True, exist_ok=True)
        self.status.write_text(text)

    def __call__(
        self, call: str, vm: str, pid: int, *state: str, name: str = "web", version: int = 1_000_000
    ) -> str:
        """Return "+" and the state, or "-" and the error. Fail if a sanitizer reports anything."""
        files = self._folder / "call", self._folder / "distjob.so", self.settings
        arguments = (*files, version, call, uuid.UUID(vm).hex, pid, name, *state)
        result = subprocess.run(
            [*self.prefix, *WITHOUT_ASLR, *map(str, arguments)],
            env=os.environ | {"XDG_RUNTIME_DIR": str(self._folder)},
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
        )
        assert result.returncode in (0, 10), result.stderr
        return f"-{result.stderr}" if result.returncode else f"+{result.stdout}{result.stderr}"


@contextmanager
def scripted_agent(path: Path, scripts: Iterable[list[bytes]]) -> Iterator[list[list[bytes]]]:
    """Answer one connection with the packets of each script. Yield the fields of the requests."""
    requests = []

    def serve() -> None:
        with suppress(OSError):  # the driver has not called
            for script in scripts:
                with listener.accept()[0] as connection:
                    requests.append(connection.recv(1 << 17).split(b"\0"))
                    for packet in script:
                        connection.send(packet)

    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(str(path))
        listener.listen()
        (thread := threading.Thread(target=serve)).start()
        try:
            yield requests
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
            path.unlink()
