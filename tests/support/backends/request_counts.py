"""What a server was asked for, as it counts that itself: Redis, etcd and ZooKeeper."""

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
_OURS = ("info", "role", "replconf", "cluster|slots")


def counter(settings: Settings) -> Callable[[], Mapping[str, int]]:
    """What tells, by the kind of request, how many the servers have had; its own looks left out."""
    return {"redis": _commands, "etcd": _rpcs, "zookeeper": _packets}[settings.backend](settings)


def _commands(settings: Settings) -> Callable[[], Mapping[str, int]]:
    client = create_client(settings.section)

    def asked() -> Mapping[str, int]:
        everywhere = {"target_nodes": "primaries"} if settings.section.cluster else {}
        answer = client.execute_command("INFO", "commandstats", **everywhere)
        found: dict[str, int] = {}
        for stats in answer.values() if settings.section.cluster else [answer]:
            for name, facts in stats.items():
                word = name.removeprefix("cmdstat_")
                if word not in _OURS:
                    found[word] = found.get(word, 0) + facts["calls"]
        return found

    return asked


def _rpcs(settings: Settings) -> Callable[[], Mapping[str, int]]:
    def asked() -> Mapping[str, int]:
        found: dict[str, int] = {}
        for name in settings.section.names:
            with urllib.request.urlopen(f"http://{name}/metrics", timeout=5) as page:
                for method, count in _RPCS.findall(page.read().decode()):
                    found[method] = found.get(method, 0) + int(count)
        return found

    return asked


def _packets(settings: Settings) -> Callable[[], Mapping[str, int]]:
    places = collect_hosts(settings.section.hosts)[0]
    looks = 0

    def asked() -> Mapping[str, int]:
        nonlocal looks
        looks += len(places)
        found = -looks
        for place in places:
            with socket.create_connection(place, timeout=5) as link:
                link.sendall(b"mntr")
                said = b"".join(iter(lambda: link.recv(65536), b"")).decode()
            found += sum(int(count) for _, count in _PACKETS.findall(said))
        return {"packets_received": found}

    return asked
