"""A network namespace that has only loopback, with a Redis. Its hosts can reach nothing else."""

from __future__ import annotations

import subprocess
import tempfile
import uuid
from contextlib import ExitStack
from pathlib import Path

from support.plugins.processes import started
from support.stock import images
from support.stock.host import until


class Network:
    """The namespace and its store. ``cleanup`` ends them and all hosts, and deletes their files."""

    def __init__(self, parent: Path, cleanup: ExitStack) -> None:
        self.cleanup, self._parent = cleanup, parent
        self._folder = self.new_folder()
        script = "ip link set lo up; touch up; exec sleep infinity"
        command = "unshare", "--net", "sh", "-ec", script
        keeper = cleanup.enter_context(started(command, cwd=self._folder))
        until((self._folder / "up").exists)
        self._enter = "nsenter", f"--net=/proc/{keeper.pid}/ns/net"
        self.start_store()
        # This creates the namespace. `distjob init` would wait for one TTL.
        create = f"redis-cli set 'distjob:{{default}}:identity' {uuid.uuid4()}"
        assert self._script(create).wait() == 0

    def new_folder(self) -> Path:
        """Return an empty folder for a host."""
        return Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(dir=self._parent)))

    def spawn(self, folder: Path, *command: str | Path) -> subprocess.Popen[bytes]:
        """Start a process in the namespace."""
        quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
        process = started([*self._enter, *command], cwd=folder, start_new_session=True, **quiet)
        return self.cleanup.enter_context(process)

    def start_store(self) -> None:
        """Start the Redis, with the data that it had."""
        self._redis = self._script(
            "exec redis-server --dir /opt --appendonly yes --appendfsync always"
        )
        until(lambda: self._script("redis-cli ping 2>&1 | grep PONG").wait() == 0)

    def stop_store(self) -> None:
        """Stop the Redis, so that connections are refused."""
        self._redis.terminate()
        self._redis.wait()

    def _script(self, script: str) -> subprocess.Popen[bytes]:
        return self.spawn(self._folder, *images.in_system(images.system(), self._folder, script))
