"""Handles for one ZooKeeper node and for an ensemble. `zookeeper_fixtures` starts them."""

from __future__ import annotations

import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from distjob.backend._net.tls_setup import wrap_socket
from support.plugins.processes import end
from support.servers.node import Group, Node, wait_for_server


class ZookeeperNode(Node):
    """One ZooKeeper server."""

    tls_port = 0
    """The TLS port of a node that was spawned with ``tls=True``."""

    @property
    def hosts(self) -> str:
        """The value for the setting ``zookeeper.hosts``."""
        return self.address

    def answers(self) -> bool:
        report = self.ask("srvr")
        found = re.search(r"version: ([\d.]+)", report)
        self.version = found[1] if found else ""
        return "Mode: " in report and (not self.tls_port or self._tls_is_ready())

    def _tls_is_ready(self) -> bool:
        """Try a TLS handshake. The JVM's first one takes longer than a client would wait."""
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        try:
            with socket.create_connection((self.host, self.tls_port), timeout=20.0) as sock:
                wrap_socket(context, sock).close()
        except OSError as error:
            # the server demands a client certificate
            return "ALERT" in str(getattr(error, "reason", ""))
        return True

    def mode(self) -> str:
        """Return "standalone", "leader" or "follower", or "" while the node is not serving."""
        found = re.search(r"Mode: (\w+)", self.ask("srvr"))
        return found[1] if found else ""

    def ask(self, word: str) -> str:
        """Send a four-letter command such as ``srvr`` and return the reply, or "" on failure."""
        reply = b""
        try:
            with socket.create_connection((self.host, self.port), timeout=1.0) as sock:
                sock.sendall(word.encode())
                while chunk := sock.recv(65536):
                    reply += chunk
        except OSError:
            return ""
        return reply.decode(errors="replace")

    def wipe(self) -> None:
        """Delete the node's data and kill it, so that it starts empty."""
        self.exec("rm", "-rf", *(f"{folder}/version-2" for folder in self._folders))
        self.kill()

    def back_up(self) -> None:
        """Copy the running node's data, for `restore`."""
        for folder in self._folders:
            self.exec("sh", "-c", f"cd {folder}; rm -rf backup; cp -a version-2 backup")

    def restore(self) -> None:
        """Replace the node's data with the backup, and kill the node."""
        for folder in self._folders:
            self.exec("sh", "-c", f"cd {folder}; rm -rf version-2; cp -a backup version-2")
        self.kill()

    @property
    def _folders(self) -> Sequence[str]:
        """The data directories on the server."""
        if self.kind == "docker":
            return "/data", "/datalog"
        return (str(self.machine._folder),)  # type: ignore[attr-defined]

    def cli(self, *args: str) -> str:
        """Run zkCli.sh against this node and return its output."""
        address = "127.0.0.1:2181" if self.kind == "docker" else self.address
        return self.exec("zkCli.sh", "-server", address, *args)


class ZookeeperCluster(Group):
    """An ensemble of three nodes, of which two form a quorum."""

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
        """The value for the setting ``zookeeper.hosts``."""
        return ",".join(node.address for node in self.nodes)

    def leader(self) -> ZookeeperNode:
        """Wait until there is exactly one leader, and return it."""
        found: list[ZookeeperNode] = []

        def find_leader() -> bool:
            found[:] = [node for node in self.nodes if node.mode() == "leader"]
            return len(found) == 1

        wait_for_server(find_leader, "a leader of the ZooKeeper ensemble")
        return found[0]

    def fail_over(self) -> ZookeeperNode:
        """Restart the leader and return the node that replaces it."""
        old = self.leader()
        old.stop()
        new = self.leader()
        old.start()
        new.touched = True
        return new

    def wait_until_ready(self) -> None:
        """Wait until one node leads and both followers are synchronized."""
        for node in self.nodes:
            node.wait_until_ready()
        wait_for_server(self._agree, "all ZooKeeper nodes in one ensemble")

    def _agree(self) -> bool:
        modes = sorted(node.mode() for node in self.nodes)
        if modes != ["follower", "follower", "leader"]:
            return False
        followers = re.search(r"zk_synced_followers\s+(\d+)", self.leader().ask("mntr"))
        return followers is not None and followers[1] == "2"
