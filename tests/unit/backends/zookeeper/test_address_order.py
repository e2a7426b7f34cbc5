"""The order in which kazoo tries the servers of an ensemble."""

import socket
from contextlib import ExitStack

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
