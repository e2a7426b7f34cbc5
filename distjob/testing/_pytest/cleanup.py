"""Delete the namespaces of a test run from a server that outlives the run."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import Any

from distjob.backend.runtime import run_sync
from distjob.backend.threads import Threads
from distjob.config import Settings

_TIMEOUT = 30.0


def delete_namespaces(settings: Settings, prefix: str) -> None:
    """Delete the namespaces whose names start with ``prefix``. Raises the library's errors."""
    delete = {"redis": _on_redis, "etcd": _on_etcd, "zookeeper": _on_zookeeper}[settings.backend]
    delete(settings.section, prefix)


def _on_redis(section: Any, prefix: str) -> None:
    from distjob_redis.client.factory import ServerFactory

    with closing(Threads()) as runtime, ServerFactory(section, runtime).single().client as client:
        for key in client.scan_iter(f"distjob:{{{prefix}*", count=1000):
            client.delete(key)


def _on_etcd(section: Any, prefix: str) -> None:
    from distjob_etcd import rpc_pb2 as rpc
    from distjob_etcd.client.cluster import Cluster
    from distjob_etcd.client.members import TXN

    start = f"distjob/{prefix}".encode()
    keys = rpc.DeleteRangeRequest(key=start, range_end=start + b"\xff")
    request = rpc.TxnRequest(success=[rpc.RequestOp(request_delete_range=keys)])
    with closing(Threads()) as runtime:
        cluster, deadline = Cluster.from_settings(section, runtime), runtime.monotonic() + _TIMEOUT
        try:
            run_sync(cluster.log_in(deadline))
            run_sync(cluster.request(TXN, request, change=True, deadline=deadline))
        finally:
            run_sync(cluster.close())


def _on_zookeeper(section: Any, prefix: str) -> None:
    from distjob_zookeeper.client.factory import client_factory

    new_client, chroot = client_factory(section, _TIMEOUT, min_timeout=1.0)
    with closing(new_client()) as client, ExitStack() as stack:
        stack.callback(client.stop)
        client.start(_TIMEOUT)
        for namespace in client.get_children(f"{chroot}/distjob"):
            if namespace.startswith(prefix):
                client.delete(f"{chroot}/distjob/{namespace}", recursive=True)
