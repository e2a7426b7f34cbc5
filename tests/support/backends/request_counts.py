"""Reads request counts from the statistics of Redis, etcd and ZooKeeper servers."""

from __future__ import annotations

import re
import socket
import urllib.request
from collections.abc import Callable, Mapping

from kazoo.hosts import collect_hosts

from distjob.bench.baselines.on_redis import create_client
from distjob.config import Settings

_RPCS = re.compile(r'^grpc_server_started_total\{grpc_method="(\w+)".*\} (\d+)$', re.MULTILINE)
_PACKETS = re.compile(r"^zk_(packets_received)\t(\d+)$", re.MULTILINE)
_IGNORED_COMMANDS = ("info", "role", "replconf", "cluster|slots")


def counter(settings: Settings) -> Callable[[], Mapping[str, int]]:
    """Return a function that reads the servers' total request counts, by request type.

    The requests that this function itself sends are not counted.
    """
    return {"redis": _commands, "etcd": _rpcs, "zookeeper": _packets}[settings.backend](settings)


def _commands(settings: Settings) -> Callable[[], Mapping[str, int]]:
    client = create_client(settings.section)

    def read_counts() -> Mapping[str, int]:
        targets = {"target_nodes": "primaries"} if settings.section.cluster else {}
        response = client.execute_command("INFO", "commandstats", **targets)
        counts: dict[str, int] = {}
        for stats in response.values() if settings.section.cluster else [response]:
            for name, command_stats in stats.items():
                command = name.removeprefix("cmdstat_")
                if command not in _IGNORED_COMMANDS:
                    counts[command] = counts.get(command, 0) + command_stats["calls"]
        return counts

    return read_counts


def _rpcs(settings: Settings) -> Callable[[], Mapping[str, int]]:
    def read_counts() -> Mapping[str, int]:
        counts: dict[str, int] = {}
        for name in settings.section.names:
            with urllib.request.urlopen(f"http://{name}/metrics", timeout=5) as page:
                for method, count in _RPCS.findall(page.read().decode()):
                    counts[method] = counts.get(method, 0) + int(count)
        return counts

    return read_counts


def _packets(settings: Settings) -> Callable[[], Mapping[str, int]]:
    addresses = collect_hosts(settings.section.hosts)[0]
    looks = 0  # the "mntr" requests sent from here, which the servers also count

    def read_counts() -> Mapping[str, int]:
        nonlocal looks
        looks += len(addresses)
        counts = -looks
        for address in addresses:
            with socket.create_connection(address, timeout=5) as connection:
                connection.sendall(b"mntr")
                output = b"".join(iter(lambda: connection.recv(65536), b"")).decode()
            counts += sum(int(count) for _, count in _PACKETS.findall(output))
        return {"packets_received": counts}

    return read_counts
