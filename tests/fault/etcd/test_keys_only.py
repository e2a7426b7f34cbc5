"""etcd 3.7 omits the lease from keys-only reads (etcd issue 22209).

Debian does not package 3.7, so a relay removes the lease from the responses of an older server.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from distjob.store import Store
from support.servers import EtcdNode

RELAY = Path(__file__).parents[2] / "scripts" / "etcd_37_relay.py"
TTL = 60.0


@pytest.fixture(scope="module")
def relay(etcd_server: EtcdNode) -> Iterator[str]:
    """Yield the address of a relay in front of the shared server."""
    command = [sys.executable, str(RELAY), etcd_server.address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            yield f"127.0.0.1:{int(process.stdout.readline())}"
        finally:
            process.kill()


@pytest.fixture
def open_relayed(connect: Callable[..., Store], relay: str) -> Callable[[], Store]:
    return lambda: connect(relay, ttl=TTL, timeout=20.0)


def test_session_is_renewed(open_relayed: Callable[[], Store]) -> None:
    store = open_relayed()
    assert store.keep_alive(store.open_session(TTL, "me")) is True


def test_remaining_time_of_a_session_is_its_ttl(open_relayed: Callable[[], Store]) -> None:
    store = open_relayed()
    session = store.open_session(TTL, "me")
    assert store.remaining([session]) == {session: TTL}
