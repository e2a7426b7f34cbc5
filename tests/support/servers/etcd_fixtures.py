"""The fixtures `etcd_server`, `etcd_cluster`, `spawn_etcd` and `spawn_newer_etcd`.

The election timeout keeps its default of one second. With a shorter one, nodes that share two cores
hold elections although none has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from support.servers.containers import composed, contained
from support.servers.etcd import EtcdCluster, EtcdNode, GrpcProxyNode
from support.servers.machine import Process, free_port
from support.servers.node import running
from support.servers.plan import Plan, prepared, prepared_newer_etcd, required

NO_FSYNC = "--unsafe-no-fsync"
"""An fsync on a shared disk can outlast a client's timeout. Killing a server loses no write."""


def etcd_plan() -> Plan:
    """Return the origin of the etcd servers; skip the test if there is none."""
    return required(prepared("etcd"))


def _settings(plan: Plan) -> dict[str, str]:
    """Return the environment variables for the compose files."""
    return {"DISTJOB_ETCD_IMAGE": plan.target, "DISTJOB_ETCD_UNSAFE_NO_FSYNC": "true"}


def _flags(folder: str, client: str, advertised: str, *extra: str) -> list[str]:
    return [
        f"--data-dir={folder}/data",
        f"--listen-client-urls={client}",
        f"--advertise-client-urls={advertised}",
        *extra,
    ]


def _process(plan: Plan, folder: Path, scheme: str, files: Sequence[Path], *flags: str) -> EtcdNode:
    port, peer, health = free_port(), free_port(), free_port()
    url, peers = f"{scheme}://127.0.0.1:{port}", f"http://127.0.0.1:{peer}"
    argv = [
        plan.target,
        *_flags(str(folder), url, url),
        f"--listen-peer-urls={peers}",
        f"--initial-advertise-peer-urls={peers}",
        f"--initial-cluster=default={peers}",
        f"--listen-metrics-urls=http://127.0.0.1:{health}",
        *(flag.replace("{dir}", str(folder)) for flag in flags),
    ]
    machine = Process(plan, argv, folder)
    for file in files:
        machine.copy_in(file)
    return EtcdNode(machine, "127.0.0.1", port, health, scheme)


@pytest.fixture(scope="session")
def etcd_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdNode]:
    """Provide one node that the whole run shares. It is restored after each test."""
    plan = etcd_plan()
    with ExitStack() as stack:
        if plan.origin == "docker":
            port = free_port()
            settings = {**_settings(plan), "DISTJOB_ETCD_PORT": str(port)}
            services = stack.enter_context(composed("etcd/compose.yaml", settings))
            node = EtcdNode(services["etcd"], "127.0.0.1", port)
        else:
            node = _process(plan, tmp_path_factory.mktemp("etcd"), "http", (), NO_FSYNC)
            stack.callback(node.kill)
            node.machine.start()
        node.wait_until_ready()
        yield stack.enter_context(running("etcd_server", node))


Spawn = Callable[..., EtcdNode]


@pytest.fixture
def spawn_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Spawn]:
    """Provide ``spawn(*flags, scheme=, files=)``, which starts a node for this test alone.

    ``files`` are copied to the server, and ``{dir}`` in a flag is replaced by their folder.
    ``spawn``
    returns when the node is ready.
    """
    with _spawning(etcd_plan(), tmp_path_factory) as spawn:
        yield spawn


@pytest.fixture
def spawn_newer_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Spawn]:
    """Like `spawn_etcd`, with a release of at least `plan.NEWER_ETCD`."""
    with _spawning(required(prepared_newer_etcd()), tmp_path_factory) as spawn:
        yield spawn


@contextmanager
def _spawning(plan: Plan, folders: pytest.TempPathFactory) -> Iterator[Spawn]:
    with ExitStack() as stack:

        def spawn(*flags: str, scheme: str = "http", files: Sequence[Path] = ()) -> EtcdNode:
            if plan.origin == "docker":
                port, health = free_port(), free_port()
                client = f"{scheme}://0.0.0.0:2379"
                argv = [
                    "etcd",
                    *_flags("/var/lib/etcd", client, f"{scheme}://localhost:2379"),
                    "--listen-metrics-urls=http://0.0.0.0:2381",
                    NO_FSYNC,
                    *(flag.replace("{dir}", "/given") for flag in flags),
                ]
                ports = {port: 2379, health: 2381}
                machine = contained(plan.target, argv, ports, files, data="/var/lib/etcd")
                node = EtcdNode(stack.enter_context(machine), "127.0.0.1", port, health, scheme)
            else:
                node = _process(plan, folders.mktemp("etcd"), scheme, files, NO_FSYNC, *flags)
                stack.callback(node.kill)
            node.start()
            return node

        yield spawn


@contextmanager
def grpc_proxy(plan: Plan, upstream: str, folder: Path) -> Iterator[EtcdNode]:
    """Run ``etcd grpc-proxy`` as a process, in front of the address ``upstream``."""
    port = free_port()
    argv = [plan.target, "grpc-proxy", "start", f"--endpoints={upstream}"]
    argv += [f"--{flag}=127.0.0.1:{port}" for flag in ("listen-addr", "advertise-client-url")]
    node = GrpcProxyNode(Process(plan, argv, folder), "127.0.0.1", port)
    try:
        node.start()
        yield node
    finally:
        node.kill()


# -- cluster --------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def etcd_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Provide three nodes that the whole run shares. They are restored after each test."""
    plan = etcd_plan()
    with ExitStack() as stack:
        if plan.origin == "docker":
            settings = _settings(plan)
            compose = composed("etcd/cluster.compose.yaml", settings, net="DISTJOB_ETCD_NET")
            nodes = [
                EtcdNode(machine, machine.address, 2379)
                for _, machine in sorted(stack.enter_context(compose).items())
            ]
        else:
            nodes = _three_processes(plan, tmp_path_factory, NO_FSYNC)
            for node in nodes:
                stack.callback(node.kill)
                node.machine.start()
        cluster = EtcdCluster(nodes)
        cluster.wait_until_ready()
        yield stack.enter_context(running("etcd_cluster", cluster))


def _three_processes(plan: Plan, folders: pytest.TempPathFactory, *flags: str) -> list[EtcdNode]:
    peers = [f"http://127.0.0.1:{free_port()}" for _ in range(3)]
    members = ",".join(f"etcd{i}={peer}" for i, peer in enumerate(peers))
    nodes = []
    for i, peer in enumerate(peers):
        folder, port = folders.mktemp(f"etcd{i}"), free_port()
        url = f"http://127.0.0.1:{port}"
        argv = [
            plan.target,
            *_flags(str(folder), url, url),
            f"--name=etcd{i}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster={members}",
            *flags,
        ]
        nodes.append(EtcdNode(Process(plan, argv, folder), "127.0.0.1", port))
    return nodes
