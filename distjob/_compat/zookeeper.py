"""``ZookeeperStore`` and ``distjob_zookeeper.aio.open_store`` of 0.1.0.

The store now controls its own ZooKeeper session. So it does not share the caller's client: it
connects to the same hosts with the same chroot, credentials, TLS files and default ACL.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kazoo.client import KazooClient

from distjob._compat.handover import ConfiguredStore, settings_for
from distjob.config import Settings, open_backend_async
from distjob.store import AsyncStore
from distjob_zookeeper import ZookeeperRecipe

_COPIED_ATTRIBUTES = (
    "default_acl",
    "use_ssl",
    "verify_certs",
    "check_hostname",
    "ca",
    "certfile",
    "keyfile",
    "keyfile_password",
)


def _settings(client: Any, namespace: str, ttl: float, timeout: float, chroot: str) -> Settings:
    copied = {name: getattr(client, name) for name in _COPIED_ATTRIBUTES if hasattr(client, name)}
    copied["sasl_options"] = client._connection.sasl_options  # noqa: SLF001  kazoo keeps it there

    def make(**options: Any) -> Any:
        return KazooClient(**options, **copied, auth_data=set(client.auth_data))

    servers = ",".join(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in client.hosts
    )
    path = "".join(f"/{part}" for part in f"{client.chroot or ''}/{chroot}".split("/") if part)
    section = ZookeeperRecipe(hosts=servers + path, timeout=timeout, make=make)
    return settings_for("zookeeper", section, namespace, ttl)


class ZookeeperStore(ConfiguredStore):
    """A store on the ensemble of ``client``, a `KazooClient`, below its chroot and ``chroot``."""

    def __init__(
        self, client: Any, namespace: str, ttl: float, *, timeout: float = 2.0, chroot: str = ""
    ) -> None:
        super().__init__(_settings(client, namespace, ttl, timeout, chroot))

    def forget(self, vms: Iterable[str] | None = None) -> int:  # noqa: ARG002
        """Return 0, the number of deleted nodes: an idle VM no longer leaves an empty node."""
        return 0


async def open_store(
    client: Any, namespace: str, ttl: float, *, timeout: float = 2.0, chroot: str = ""
) -> AsyncStore:
    """Open an asyncio store. The arguments are those of `ZookeeperStore`."""
    return await open_backend_async(_settings(client, namespace, ttl, timeout, chroot))
