"""Handles for one etcd node and for a cluster of three. `etcd_fixtures` starts them."""

from __future__ import annotations

import http.client
import json
import shlex
from collections.abc import Sequence
from typing import Any, cast

from support.servers.machine import Machine
from support.servers.node import Group, Node, wait_for_server


class EtcdNode(Node):
    """One etcd server. ``health_port`` serves /health without TLS."""

    def __init__(
        self, machine: Machine, host: str, port: int, health_port: int = 0, scheme: str = "http"
    ) -> None:
        super().__init__(machine, host, port)
        self.scheme = scheme
        self._health_port = health_port or port

    @property
    def endpoints(self) -> list[str]:
        """The value for the setting ``etcd.endpoints``."""
        return [self.address]

    def answers(self) -> bool:
        # /health succeeds only when there is a leader, which reads and writes need.
        if (self._request("GET", "/health") or {}).get("health") != "true":
            return False
        # /version needs no login; newer releases report their status only to root.
        if self.scheme == "http":
            self.version = str((self._request("GET", "/version") or {})["etcdserver"])
        return True

    def status(self) -> dict[str, Any]:
        """Return the node's status (version, leader, raftTerm, header), or {} if it is down."""
        return self._request("POST", "/v3/maintenance/status") or {}

    def leads(self) -> bool:
        """Return whether this node considers itself the leader."""
        status = self.status()
        return bool(status) and status.get("leader") == status["header"].get("member_id")

    def wipe(self) -> None:
        """Kill the node and delete its data, so that it starts empty."""
        self.kill()
        members = [f"{folder}/member" for folder in self._folders]
        self.machine.change_files(shlex.join(["rm", "-rf", *members]))

    def back_up(self) -> str:
        """Save a snapshot and return its path on the server."""
        backup = f"{self._folders[0]}.backup"
        self.cli("snapshot", "save", backup)
        return backup

    def restore(self, backup: str) -> None:
        """Replace a spawned node's data with the snapshot ``backup``, and kill the node."""
        data = self._folders[0]
        restored = f"{data}.restored"
        # 3.4 has no etcdutl, and from 3.6 on, etcdctl cannot restore.
        program = "etcdctl" if self.version.startswith("3.4.") else "etcdutl"
        self.exec(program, "snapshot", "restore", backup, "--data-dir", restored)
        self.wipe()
        self.machine.change_files(shlex.join(["mv", f"{restored}/member", data]))

    @property
    def _folders(self) -> Sequence[str]:
        """The data directories: first that of a spawned node, then that of a compose node."""
        if self.kind == "docker":
            return "/var/lib/etcd/data", "/var/lib/etcd"
        return (f"{self.machine._folder}/data",)  # type: ignore[attr-defined]

    def cli(self, *args: str) -> str:
        """Run etcdctl against this node, without TLS, and return its output."""
        address = "127.0.0.1:2379" if self.kind == "docker" else self.address
        return self.exec("etcdctl", "--endpoints", address, *args)

    def _request(self, method: str, path: str) -> dict[str, Any] | None:
        port = self._health_port if path == "/health" else self.port
        connection = http.client.HTTPConnection(self.host, port, timeout=1.0)
        try:
            connection.request(method, path, body="{}" if method == "POST" else None)
            return cast("dict[str, Any]", json.loads(connection.getresponse().read()))
        except (OSError, http.client.HTTPException, ValueError):
            return None
        finally:
            connection.close()


class GrpcProxyNode(EtcdNode):
    """A running ``etcd grpc-proxy``."""

    def answers(self) -> bool:
        # The result of /health is "false" if etcd requires a login, so any response counts.
        return self._request("GET", "/health") is not None


class EtcdCluster(Group):
    """A cluster of three nodes, of which two form a quorum."""

    def __init__(self, nodes: Sequence[EtcdNode]) -> None:
        self.nodes: list[EtcdNode] = list(nodes)

    @property
    def endpoints(self) -> list[str]:
        """The value for the setting ``etcd.endpoints``."""
        return [node.address for node in self.nodes]

    def leader(self) -> EtcdNode:
        """Wait for a leader and return it. If two nodes claim to lead, the later term wins."""
        leaders: list[EtcdNode] = []

        def find_leaders() -> bool:
            leaders[:] = [node for node in self.nodes if node.leads()]
            return bool(leaders)

        wait_for_server(find_leaders, "a leader of the etcd cluster")
        return max(leaders, key=lambda node: int(node.status().get("raftTerm", 0)))

    def fail_over(self) -> EtcdNode:
        """Transfer the leadership gracefully and return the new leader."""
        old = self.leader()
        new = next(node for node in self.nodes if node is not old and node.answers())
        old.cli("move-leader", f"{int(new.status()['header']['member_id']):x}")
        wait_for_server(new.leads, f"{new.address} leading")
        new.touched = True
        return new

    def wait_until_ready(self) -> None:
        """Wait until all nodes are up and agree on the leader."""
        for node in self.nodes:
            node.wait_until_ready()
        wait_for_server(self._agree, "all etcd nodes agreeing on a leader")

    def _agree(self) -> bool:
        statuses = [node.status() for node in self.nodes]
        views = {(status.get("leader"), status.get("raftTerm")) for status in statuses}
        return len(views) == 1 and bool(statuses[0].get("leader"))
