"""The channel and its connections, against a server that sends fixed bytes and then nothing."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator

import pytest

from distjob.backend.tasks import Tasks
from distjob.backend.threads import Threads
from distjob_etcd import EtcdSettings
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.call import Call
from distjob_etcd.client.channel import Http2Channel
from distjob_etcd.client.connection import LoopConnection
from distjob_etcd.client.dial import Dialer
from distjob_etcd.client.members import TXN
from distjob_etcd.faults import Code, Failure

LONG = 30.0
"""A timeout that does not pass during a test."""
SETTINGS = EtcdSettings(timeout=2 * LONG)


def stream_limit(streams: int) -> bytes:
    """Return a SETTINGS frame that limits the concurrent streams."""
    return b"\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00\x03" + streams.to_bytes(4)


@contextlib.contextmanager
def silent_server(greeting: bytes) -> Iterator[tuple[str, list[socket.socket]]]:
    """Yield the address of a server that sends only ``greeting``, and its accepted sockets."""
    accepted: list[socket.socket] = []

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                accepted.append(listener.accept()[0])
                accepted[-1].sendall(greeting)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}", accepted
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
            for sock in accepted:
                sock.close()


async def time_out(channel: Http2Channel) -> str:
    """Make a call that times out without being sent, and return the text of its failure."""
    failure = await channel.call(TXN, rpc.TxnRequest(), 0.02, ())
    assert failure.unsent
    await asyncio.sleep(0)  # a blocking channel never suspends
    return str(failure.text)


@pytest.mark.parametrize("runtime", [Threads, Tasks], ids=["threads", "asyncio"])
@pytest.mark.parametrize(
    "greeting", [stream_limit(0), stream_limit(100)[:9]], ids=["no streams", "cut settings"]
)
def test_silent_connection_that_can_send_no_request_is_replaced(
    greeting: bytes, runtime: type[Threads | Tasks]
) -> None:
    async def steps(address: str, accepted: list[socket.socket]) -> None:
        channel = Http2Channel(address, SETTINGS, runtime())
        channel.timeout = 0.2  # the waits of ten calls add up to it
        try:
            async with asyncio.timeout(LONG):
                while len(accepted) < 2:
                    await time_out(channel)
        finally:
            await channel.close()

    with silent_server(greeting) as server:
        asyncio.run(steps(*server))


def test_asyncio_timeout_behind_a_request_in_flight_keeps_the_connection() -> None:
    async def steps(address: str, accepted: list[socket.socket]) -> None:
        channel = Http2Channel(address, SETTINGS, Tasks())
        first = asyncio.create_task(channel.call(TXN, rpc.TxnRequest(), 2 * LONG, ()))
        await asyncio.sleep(0)  # the first call is now at the front of the queue
        try:
            async with asyncio.timeout(LONG):
                while "behind other requests" not in await time_out(channel):
                    pass
            assert "behind other requests" in await time_out(channel)
            assert len(accepted) == 1
        finally:
            await channel.close()
        assert not (await first).unsent

    with silent_server(stream_limit(1)) as server:
        asyncio.run(steps(*server))


def test_asyncio_connection_that_a_forked_child_closes_stays_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A child that exits cancels its parent's tasks, and they close their separate connections."""

    async def steps(address: str, accepted: list[socket.socket]) -> None:
        connection = LoopConnection(Dialer(address, SETTINGS))
        results: asyncio.Queue[bytes | Failure] = asyncio.Queue()
        call = Call(((":method", "POST"),), results.put_nowait, b"?", urgent=True)
        connection.open()
        with contextlib.closing(connection):
            connection.post(lambda: connection.wire.start(call))
            async with asyncio.timeout(LONG):
                while not call.stream_id:
                    await asyncio.sleep(0.005)
                with monkeypatch.context() as forked:
                    forked.setattr("os.getpid", lambda: -1)
                    connection.close()
                accepted[0].shutdown(socket.SHUT_WR)
                lost = Failure(Code.UNAVAILABLE, "the connection was lost (closed by the server)")
                assert await results.get() == lost

    with silent_server(stream_limit(1)) as server:
        asyncio.run(steps(*server))


def test_asyncio_call_that_moved_after_a_goaway_times_out_as_sent() -> None:
    """Its timeout must also retire the new connection, which may be dead."""
    goaway_after_stream_1 = b"\x00\x00\x08\x07\x00\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00"

    async def steps(address: str, accepted: list[socket.socket]) -> None:
        channel = Http2Channel(address, SETTINGS, Tasks())
        first = asyncio.create_task(channel.call(TXN, rpc.TxnRequest(), 2 * LONG, ()))
        await asyncio.sleep(0)
        try:
            async with asyncio.timeout(LONG):
                while "behind other requests" not in await time_out(channel):
                    pass
                channel.timeout = 0.01
                moved = asyncio.create_task(channel.call(TXN, rpc.TxnRequest(), 1.0, ()))
                await asyncio.sleep(0)
                accepted[0].sendall(goaway_after_stream_1)
                assert not (await moved).unsent
                while accepted[1].recv(1 << 16):  # the client closes the connection
                    pass
        finally:
            await channel.close()
            await first

    with silent_server(stream_limit(1)) as server:
        asyncio.run(steps(*server))
