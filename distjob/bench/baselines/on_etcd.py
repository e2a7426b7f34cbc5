"""The etcd baseline: a transaction with one put, on a gRPC channel configured like distjob's."""

from __future__ import annotations

import grpc

from distjob.bench.baselines import VALUE
from distjob.config import Settings
from distjob_etcd import EtcdSettings
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.members import AUTHENTICATE, STATUS, TXN, create_members

_PREFIXES = ("", "/", "distjob/", "/locks/", "/tooz/locks")
"""The key prefixes that distjob and the other libraries put before the namespace."""


class EtcdBaseline:
    """The `distjob.bench.baselines.Baseline` for etcd."""

    library = "grpc"

    def __init__(self, settings: Settings) -> None:
        section: EtcdSettings = settings.section
        self._member, *others = create_members(section, grpc)
        for member in others:
            member.channel.close()
        self._namespace = settings.namespace
        self._metadata: tuple[tuple[str, str], ...] = ()
        if section.user:
            login = rpc.AuthenticateRequest(name=section.user, password=section.password)
            self._metadata = (("token", self._member.calls[AUTHENTICATE](login).token),)
        put = rpc.PutRequest(key=f"distjob/{self._namespace}/bare".encode(), value=VALUE)
        self._write = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)])

    @property
    def server(self) -> str:
        """The server's name and version, from the Status call."""
        status = self._member.calls[STATUS](rpc.StatusRequest(), metadata=self._metadata)
        return f"etcd {status.version}"

    def write(self) -> object:
        """Run one transaction with one put."""
        return self._member.calls[TXN](self._write, metadata=self._metadata)

    def clear_namespace(self) -> None:
        """Delete the namespace under every known prefix, in one transaction."""
        deletes = []
        for prefix in _PREFIXES:
            key = f"{prefix}{self._namespace}".encode()
            range_end = key[:-1] + bytes([key[-1] + 1])
            delete = rpc.DeleteRangeRequest(key=key, range_end=range_end)
            deletes.append(rpc.RequestOp(request_delete_range=delete))
        self._member.calls[TXN](rpc.TxnRequest(success=deletes), metadata=self._metadata)

    def close(self) -> None:
        """Close the channel."""
        self._member.channel.close()
