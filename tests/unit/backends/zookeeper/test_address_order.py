"""The order in which kazoo tries the servers of an ensemble."""

import socket
from contextlib import ExitStack
from unittest.mock import Mock

from distjob_zookeeper import ZookeeperSettings
from distjob_zookeeper.client.factory import client_factory
from support.servers import free_port
from support.wait import until


def test_silent_server_is_tried_last_after_the_first_round(monkeypatch):
    """During an election, the followers refuse at once, and the old leader does not answer."""
    with ExitStack() as closing:
        silent = closing.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        ports = [silent, free_port(), free_port()]
        settings = ZookeeperSettings(hosts=",".join(f"127.0.0.1:{p}" for p in ports), timeout=0.5)
        client, tried = client_factory(settings, 10.0)[0](), []
        client.randomize_hosts = False
        connect = client.handler.connect

        def note_port(address, *args, **kwargs):
            tried.append(address[1])
            return connect(address, *args, **kwargs)

        monkeypatch.setattr(client.handler, "connect", note_port)
        client.start_async()
        closing.callback(client.close)
        closing.callback(client.stop)
        closing.callback(client.handler.abort)
        until(lambda: len(tried) >= 6)
    assert tried[:6] == [*ports, *ports[1:], silent]


def orders_after(connections, monkeypatch):
    """Return the orders of ports that can follow attempts of (port, seconds, silent seconds)."""
    now = 1000.0
    monkeypatch.setattr("distjob_zookeeper.client.sockets.monotonic", lambda: now)
    settings = ZookeeperSettings(hosts="127.0.0.1:1,127.0.0.1:2,127.0.0.1:3", timeout=2.0)
    client = client_factory(settings, 10.0)[0]()
    monkeypatch.setattr(client.handler, "connect", lambda *_, **__: Mock())
    for port, seconds, silence in connections:
        transport = client.handler.create_connection(("127.0.0.1", port))
        now += seconds
        transport.last_read_at = now - silence
    client.handler.create_connection(("127.0.0.1", 2))
    rounds = (client.handler.list_addresses(client) for _ in range(200))
    return {tuple(port for *_, port in addresses) for addresses in rounds}


def test_silent_server_stays_last_after_a_rolling_restart(monkeypatch):
    orders = orders_after([(1, 2, 2), (2, 3600, 0), (3, 3600, 0)], monkeypatch)
    assert orders == {(2, 3, 1), (3, 2, 1)}


def test_oldest_silent_server_is_not_always_first(monkeypatch):
    orders = orders_after([(1, 2, 2), (2, 3600, 2), (3, 3600, 2)], monkeypatch)
    assert {order[0] for order in orders} == {1, 2, 3}
