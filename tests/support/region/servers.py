"""Start a server process that syncs each write to disk, and read its own counters."""

from __future__ import annotations

import re
import urllib.request
from pathlib import Path
from typing import NamedTuple

from support.servers import Node, etcd_fixtures, zookeeper_fixtures
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process

COUNTERS = {  # requests, bytes received, bytes sent
    "redis": ("total_commands_processed", "total_net_input_bytes", "total_net_output_bytes"),
    "etcd": (
        "grpc_server_msg_received_total",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
    ),
    "zookeeper": ("zk_packets_received", "zk_bytes_received_count", "zk_response_bytes"),
}


class Traffic(NamedTuple):
    requests: float
    """On Redis, this includes the commands inside scripts."""
    bytes: float


def start(kind: str, folder: Path) -> Node:
    plan = process_plan(kind)
    if kind == "redis":
        node = redis_process(plan, folder, "--appendonly", "yes", "--appendfsync", "always")
    elif kind == "etcd":
        node = etcd_fixtures._process(plan, folder, "http", (), "--auto-compaction-retention=5m")
    else:
        config = {"tickTime": "500", "forceSync": "yes", "preAllocSize": "65536"}
        node = zookeeper_fixtures._process(plan, folder, config, jvm="-Xmx1g")
    node.start()
    return node


def section_of(kind: str, node: Node) -> dict[str, object]:
    key = {"redis": "url", "etcd": "endpoints", "zookeeper": "hosts"}[kind]
    return {key: getattr(node, key)}


def traffic(kind: str, node: Node) -> Traffic:
    """Return the totals since the server's start."""
    if kind == "etcd":
        with urllib.request.urlopen(f"http://{node.address}/metrics", timeout=60) as page:
            text = page.read().decode()
    else:
        words = ("INFO", "stats") if kind == "redis" else ("mntr",)
        text = next(filter(None, (node.ask(*words) for _ in range(10))))
    totals: dict[str, float] = {}
    for name, value in re.findall(r"(?m)^(\w+)(?:\{.*\})?[:\s]([\d.e+]+)\r?$", text):
        if name in COUNTERS[kind]:
            totals[name] = totals.get(name, 0.0) + float(value)
    requests, received, sent = (totals[name] for name in COUNTERS[kind])
    return Traffic(requests, received + sent)
