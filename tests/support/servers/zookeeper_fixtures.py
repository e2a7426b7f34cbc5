"""The fixtures `zookeeper_server`, `zookeeper_cluster` and `spawn_zookeeper`.

The servers use a short tick, which allows short sessions and fail-overs within a second or two.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from support.servers.containers import composed, contained
from support.servers.machine import Machine, Process, free_port
from support.servers.node import running
from support.servers.plan import Plan, prepared, required
from support.servers.zookeeper import ZookeeperCluster, ZookeeperNode

TICK = 0.1
"""ZooKeeper's tickTime in seconds. Session timeouts may range from two ticks to a minute."""
SUPERUSER = ("super", "for-tests-only")
"""The name and password of the superuser, for the "digest" scheme."""
JVM = "-XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Xmx1g"


def _digest(user: str, password: str) -> str:
    digest = hashlib.sha1(f"{user}:{password}".encode()).digest()  # ZooKeeper prescribes SHA-1
    return f"{user}:{base64.b64encode(digest).decode()}"


CONFIG: Mapping[str, str] = {
    "tickTime": f"{TICK * 1000:.0f}",
    "initLimit": "50",
    "syncLimit": "20",
    "maxClientCnxns": "0",
    "admin.enableServer": "false",
    "4lw.commands.whitelist": "*",
    "maxSessionTimeout": "60000",
    # A disconnected node must not delay the election among the others.
    "cnxTimeout": "1000",
    "preAllocSize": "1024",
    # An fsync on a shared disk can outlast a client's timeout. Killing a server loses no write.
    "forceSync": "no",
    "DigestAuthenticationProvider.superDigest": _digest(*SUPERUSER),
}
# The compose files have variables for these settings. Others are appended to zoo.cfg.
_NAMED = {
    "tickTime": "TICK_MS",
    "initLimit": "INIT_LIMIT",
    "syncLimit": "SYNC_LIMIT",
    "4lw.commands.whitelist": "4LW",
}
_IN_COMPOSE = {"maxClientCnxns", "admin.enableServer", "maxSessionTimeout"}


def zookeeper_plan() -> Plan:
    """Return the origin of the ZooKeeper servers; skip the test if there is none."""
    return required(prepared("zookeeper"))


def _settings(plan: Plan) -> dict[str, str]:
    """Return the environment variables for the compose files."""
    settings = {f"DISTJOB_ZOOKEEPER_{name}": CONFIG[key] for key, name in _NAMED.items()}
    extra = {k: v for k, v in CONFIG.items() if k not in _NAMED and k not in _IN_COMPOSE}
    return {
        **settings,
        "DISTJOB_ZOOKEEPER_IMAGE": plan.target,
        "DISTJOB_ZOOKEEPER_CONFIG": " ".join(f"{key}={value}" for key, value in extra.items()),
        "DISTJOB_ZOOKEEPER_JVMFLAGS": JVM,
    }


def _process(
    plan: Plan, folder: Path, config: Mapping[str, str], files: Sequence[Path] = (), jvm: str = ""
) -> ZookeeperNode:
    port = int(config.get("clientPort", free_port()))
    location = {"dataDir": str(folder), "clientPort": str(port), "clientPortAddress": "127.0.0.1"}
    lines = {**CONFIG, **location, **config}
    text = "".join(f"{key}={value}\n" for key, value in lines.items())
    (folder / "zoo.cfg").write_text(text.replace("{dir}", str(folder)))
    argv = [plan.target, "start-foreground", str(folder / "zoo.cfg")]
    flags = f"{JVM} {jvm}".replace("{dir}", str(folder))
    machine = Process(plan, argv, folder, {"JVMFLAGS": flags, "ZOOCFGDIR": str(folder)})
    for file in files:
        machine.copy_in(file)
    return ZookeeperNode(machine, "127.0.0.1", port)


@pytest.fixture(scope="session")
def zookeeper_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZookeeperNode]:
    """Provide one node that the whole run shares. It is restored after each test."""
    plan = zookeeper_plan()
    with ExitStack() as stack:
        if plan.origin == "docker":
            port = free_port()
            settings = {**_settings(plan), "DISTJOB_ZOOKEEPER_PORT": str(port)}
            services = stack.enter_context(composed("zookeeper/compose.yaml", settings))
            node = ZookeeperNode(services["zookeeper"], "127.0.0.1", port)
        else:
            node = _process(plan, tmp_path_factory.mktemp("zookeeper"), {})
            stack.callback(node.kill)
            node.machine.start()
        node.wait_until_ready()
        yield stack.enter_context(running("zookeeper_server", node))


@pytest.fixture
def spawn_zookeeper(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[..., ZookeeperNode]]:
    """Provide ``spawn(config, files=, jvm=, tls=)``, which starts a node for this test alone.

    ``config`` adds zoo.cfg settings to `CONFIG`; values must not contain spaces. ``files`` are
    copied
    to the server, and ``{dir}`` in a value or in the ``jvm`` flags is replaced by their folder.
    With
    ``tls`` the node also listens on ``tls_port``, and ``config`` must name its keys. ``spawn``
    returns
    when the node is ready.
    """
    with spawning(tmp_path_factory) as spawn:
        yield spawn


@contextmanager
def spawning(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., ZookeeperNode]]:
    """Yield the function of `spawn_zookeeper`, and stop its nodes after the block."""
    plan = zookeeper_plan()
    with ExitStack() as stack:

        def spawn(
            config: Mapping[str, str] | None = None,
            files: Sequence[Path] = (),
            jvm: str = "",
            tls: bool = False,
        ) -> ZookeeperNode:
            tls_port = free_port() if tls else 0
            lines = dict(config or {})
            if tls:
                lines["secureClientPort"] = "2281" if plan.origin == "docker" else str(tls_port)
                lines["serverCnxnFactory"] = "org.apache.zookeeper.server.NettyServerCnxnFactory"
            if plan.origin == "docker":
                port = free_port()
                ports = {port: 2181, **({tls_port: 2281} if tls else {})}
                argv, env = ["zkServer.sh", "start-foreground"], _environment(lines, jvm)
                machine: Machine = stack.enter_context(
                    contained(plan.target, argv, ports, files, env)
                )
                node = ZookeeperNode(machine, "127.0.0.1", port)
            else:
                folder = tmp_path_factory.mktemp("zookeeper")
                node = _process(plan, folder, lines, files, jvm)
                stack.callback(node.kill)
            node.tls_port = tls_port
            node.start()
            return node

        yield spawn


def _environment(config: Mapping[str, str], jvm: str) -> dict[str, str]:
    """Return the image's environment variables. If a setting occurs twice, the last one wins."""
    lines = " ".join(f"{key}={value}" for key, value in {**CONFIG, **config}.items())
    return {
        "ZOO_CFG_EXTRA": lines.replace("{dir}", "/given"),
        "JVMFLAGS": f"{JVM} {jvm}".replace("{dir}", "/given"),
    }


# -- ensemble -------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def zookeeper_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ZookeeperCluster]:
    """Provide three nodes that the whole run shares. They are restored after each test."""
    plan = zookeeper_plan()
    with ExitStack() as stack:
        if plan.origin == "docker":
            file, net = "zookeeper/cluster.compose.yaml", "DISTJOB_ZOOKEEPER_NET"
            services = stack.enter_context(composed(file, _settings(plan), net=net))
            machines = [machine for _, machine in sorted(services.items())]
            nodes = [ZookeeperNode(machine, machine.address, 2181) for machine in machines]
        else:
            nodes = _three_processes(plan, tmp_path_factory)
            for node in nodes:
                stack.callback(node.kill)
                node.machine.start()
        cluster = ZookeeperCluster(nodes)
        cluster.wait_until_ready()
        cluster.start_pings()
        stack.callback(cluster.stop_pings)
        yield stack.enter_context(running("zookeeper_cluster", cluster))


def _three_processes(plan: Plan, folders: pytest.TempPathFactory) -> list[ZookeeperNode]:
    peers = [f"127.0.0.1:{free_port()}:{free_port()}" for _ in range(3)]
    members = {f"server.{i}": peer for i, peer in enumerate(peers, 1)}
    nodes = []
    for i in range(1, 4):
        folder = folders.mktemp(f"zookeeper{i}")
        (folder / "myid").write_text(str(i))
        nodes.append(_process(plan, folder, members))
    return nodes
