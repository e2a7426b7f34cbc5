"""On etcd: a Txn that puts, by a channel made as distjob makes its own."""

from __future__ import annotations

import grpc

from distjob.bench.baselines import VALUE
from distjob.config import Settings
from distjob_etcd import EtcdSettings
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.members import AUTHENTICATE, STATUS, TXN, members_of

_PREFIXES = ("", "/", "distjob/", "/locks/", "/tooz/locks")
"""What may stand before the namespace in a key: distjob's own, or that of another's lock."""


class EtcdYardstick:
    """See `distjob.bench.baselines.Yardstick`."""

    library = "grpc"

    def __init__(self, settings: Settings) -> None:
        section: EtcdSettings = settings.section
        self._member, *others = members_of(section, grpc)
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
        """By Status."""
        answer = self._member.calls[STATUS](rpc.StatusRequest(), metadata=self._metadata)
        return f"etcd {answer.version}"

    def write(self) -> object:
        """One Txn with one put."""
        return self._member.calls[TXN](self._write, metadata=self._metadata)

    def empty(self) -> None:
        """One Txn that deletes whole ranges."""
        deletes = []
        for prefix in _PREFIXES:
            key = f"{prefix}{self._namespace}".encode()
            after = key[:-1] + bytes([key[-1] + 1])
            delete = rpc.DeleteRangeRequest(key=key, range_end=after)
            deletes.append(rpc.RequestOp(request_delete_range=delete))
        self._member.calls[TXN](rpc.TxnRequest(success=deletes), metadata=self._metadata)

    def close(self) -> None:
        """Let go of the channel."""
        self._member.channel.close()
