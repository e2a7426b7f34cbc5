"""The etcd baseline: a transaction with one put, on distjob's own etcd client."""

from __future__ import annotations

from distjob.backend.runtime import run_sync
from distjob.backend.threads import Threads
from distjob.bench.baselines import VALUE
from distjob.config import Settings
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import STATUS, TXN

_PREFIXES = ("", "/", "distjob/", "/locks/", "/tooz/locks")
"""The key prefixes that distjob and the other libraries put before the namespace."""
_CLEAR_TIMEOUT = 60.0


class EtcdBaseline:
    """The `distjob.bench.baselines.Baseline` for etcd."""

    library = "hpack"

    def __init__(self, settings: Settings) -> None:
        self._runtime = Threads()
        self._cluster = Cluster.from_settings(settings.section, self._runtime)
        self._namespace = settings.namespace
        run_sync(self._cluster.log_in(self._cluster.deadline()))
        put = rpc.PutRequest(key=f"distjob/{self._namespace}/bare".encode(), value=VALUE)
        self._write = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)])

    @property
    def server(self) -> str:
        """The server's name and version, from the Status call."""
        status = run_sync(self._cluster.request(STATUS, rpc.StatusRequest()))
        return f"etcd {status.version}"

    def write(self) -> object:
        """Run one transaction with one put."""
        return run_sync(self._cluster.request(TXN, self._write, change=True))

    def stored_bytes(self) -> float:
        """Return the size of the database file. It does not grow while it has free pages."""
        return float(run_sync(self._cluster.request(STATUS, rpc.StatusRequest())).dbSize)

    def clear_namespace(self) -> None:
        """Delete the namespace under every known prefix, in one transaction."""
        deletes = []
        for prefix in _PREFIXES:
            key = f"{prefix}{self._namespace}".encode()
            range_end = key[:-1] + bytes([key[-1] + 1])
            delete = rpc.DeleteRangeRequest(key=key, range_end=range_end)
            deletes.append(rpc.RequestOp(request_delete_range=delete))
        request = rpc.TxnRequest(success=deletes)
        deadline = self._runtime.monotonic() + _CLEAR_TIMEOUT
        run_sync(self._cluster.request(TXN, request, change=True, deadline=deadline))

    def close(self) -> None:
        """Close the channel."""
        run_sync(self._cluster.close())
        self._runtime.close()
