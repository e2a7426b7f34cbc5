"""ZooKeeper as the tests see it, one node or three; `zookeeper_fixtures` starts them."""

from __future__ import annotations

import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from support.plugins.processes import end
from support.servers.node import Group, Node, wait_for_server


class ZookeeperNode(Node):
    """One ZooKeeper."""

    tls_port = 0
    """Of one that was spawned with ``tls=True``."""

    @property
    def hosts(self) -> str:
        """As the setting of that name takes them."""
        return self.address

    def answers(self) -> bool:
        told = self.ask("srvr")
        found = re.search(r"version: ([\d.]+)", told)
        self.version = found[1] if found else ""
        return "Mode: " in told and (not self.tls_port or self._shakes_hands())

    def _shakes_hands(self) -> bool:
        """Whether TLS is answered; the first time takes a JVM seconds, which no client grants."""
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        try:
            with socket.create_connection((self.host, self.tls_port), timeout=20.0) as link:
                context.wrap_socket(link).close()
        except OSError as error:
            return "ALERT" in str(getattr(error, "reason", ""))  # it wants a certificate of ours
        return True

    def mode(self) -> str:
        """standalone, leader or follower; "" while it serves nobody."""
        found = re.search(r"Mode: (\w+)", self.ask("srvr"))
        return found[1] if found else ""

    def ask(self, word: str) -> str:
        """Its reply to a four letter word such as ``srvr``, ``cons`` or ``mntr``; "" if none."""
        said = b""
        try:
            with socket.create_connection((self.host, self.port), timeout=1.0) as link:
                link.sendall(word.encode())
                while more := link.recv(65536):
                    said += more
        except OSError:
            return ""
        return said.decode(errors="replace")

    def wipe(self) -> None:
        """Take all its data away, and start it again if it ran, as one that has never been used."""
        self.exec("rm", "-rf", *(f"{folder}/version-2" for folder in self._folders))
        self.kill()

    def back_up(self) -> None:
        """Copy its data as they are, while it runs, for `restore`."""
        for folder in self._folders:
            self.exec("sh", "-c", f"cd {folder}; rm -rf backup; cp -a version-2 backup")

    def restore(self) -> None:
        """Kill it, and put what was backed up in the place of its data."""
        for folder in self._folders:
            self.exec("sh", "-c", f"cd {folder}; rm -rf version-2; cp -a backup version-2")
        self.kill()

    @property
    def _folders(self) -> Sequence[str]:
        """Of its data, where it runs."""
        if self.kind == "docker":
            return "/data", "/datalog"
        return (str(self.machine._folder),)  # type: ignore[attr-defined]

    def cli(self, *words: str) -> str:
        """What zkCli.sh, run beside the server, prints."""
        where = "127.0.0.1:2181" if self.kind == "docker" else self.address
        return self.exec("zkCli.sh", "-server", where, *words)


class ZookeeperCluster(Group):
    """Three nodes; any two of them can work."""

    def __init__(self, nodes: Sequence[ZookeeperNode]) -> None:
        self.nodes: list[ZookeeperNode] = list(nodes)
        self._pinger: subprocess.Popen[bytes] | None = None

    def start_pings(self) -> None:
        """Start the process that works around ZOOKEEPER-4537; see zookeeper_pinger.py."""
        script = Path(__file__).with_name("zookeeper_pinger.py")
        command = [sys.executable, "-I", script, *(node.address for node in self.nodes)]
        self._pinger = subprocess.Popen(command, stdin=subprocess.PIPE)

    def stop_pings(self) -> None:
        if self._pinger is not None:
            end(self._pinger)

    @contextmanager
    def without_pings(self) -> Iterator[None]:
        """Suspend the pings, for a test that counts the requests that the nodes receive."""
        self.stop_pings()
        try:
            yield
        finally:
            self.start_pings()

    @property
    def hosts(self) -> str:
        """As the setting of that name takes them."""
        return ",".join(node.address for node in self.nodes)

    def leader(self) -> ZookeeperNode:
        """The node that leads now."""
        found: list[ZookeeperNode] = []

        def look() -> bool:
            found[:] = [node for node in self.nodes if node.mode() == "leader"]
            return len(found) == 1

        wait_for_server(look, "a leader of the ZooKeeper ensemble")
        return found[0]

    def fail_over(self) -> ZookeeperNode:
        """Restart the leader, so that another one leads, which is returned."""
        old = self.leader()
        old.stop()
        new = self.leader()
        old.start()
        new.touched = True
        return new

    def wait_until_ready(self) -> None:
        """Return when all three serve, one of them as the leader."""
        for node in self.nodes:
            node.wait_until_ready()
        wait_for_server(self._agree, "all ZooKeeper nodes in one ensemble")

    def _agree(self) -> bool:
        modes = sorted(node.mode() for node in self.nodes)
        if modes != ["follower", "follower", "leader"]:
            return False
        followers = re.search(r"zk_synced_followers\s+(\d+)", self.leader().ask("mntr"))
        return followers is not None and followers[1] == "2"
