"""A gRPC relay that makes an older etcd answer keys-only reads as 3.7.0 does: without the lease.

Usage: etcd_37_relay.py HOST:PORT

The relay prints its own port, and runs until its standard input is closed.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from distjob_etcd import rpc_pb2 as rpc


def drop_leases(method: str, request: bytes, response: bytes) -> bytes:
    """Return ``response`` without the leases of the keys that were read without values."""
    reply: Any
    if method.endswith("KV/Range"):
        reply = rpc.RangeResponse.FromString(response)
        reads = [(rpc.RangeRequest.FromString(request), reply)]
    elif method.endswith("KV/Txn"):
        txn, reply = rpc.TxnRequest.FromString(request), rpc.TxnResponse.FromString(response)
        ops = zip(txn.success if reply.succeeded else txn.failure, reply.responses, strict=True)
        reads = [(op.request_range, result.response_range) for op, result in ops]
    else:
        return response
    for read, result in reads:
        for kv in result.kvs if read.keys_only else ():
            kv.lease = 0
    return reply.SerializeToString()


class Relay(grpc.GenericRpcHandler):
    """Forwards each call as a stream of raw messages."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel

    def service(self, details: Any) -> Any:
        def forward(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
            first = next(requests)

            def all_requests() -> Iterator[bytes]:
                yield first
                yield from requests

            call: Any = self._channel.stream_stream(details.method)(all_requests())
            context.add_callback(call.cancel)
            try:
                for response in call:
                    yield drop_leases(details.method, first, response)
            except grpc.RpcError:
                context.abort(call.code(), call.details())

        return grpc.stream_stream_rpc_method_handler(forward)


if __name__ == "__main__":
    upstream = grpc.insecure_channel(sys.argv[1], [("grpc.enable_http_proxy", 0)])
    server = grpc.server(ThreadPoolExecutor(32), [Relay(upstream)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(port, flush=True)
    sys.stdin.read()
    server.stop(None)
