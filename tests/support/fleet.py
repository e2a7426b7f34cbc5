"""Idle guests, each with a placement and a history, for the tests of large namespaces."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from distjob import Client
from distjob.history.protocol import buffer_of
from distjob.placement.host import Host
from support.wait import until

GUESTS_PER_HOST = 10


def vm_of_guest(number: int) -> str:
    return str(uuid.UUID(int=number + 1))


def add_guests(client: Client, numbers: Iterable[int]) -> None:
    """Start the guests ``web-<number>``. ``client`` needs the setting ``history``."""

    def add(number: int) -> None:
        vm = vm_of_guest(number)
        Host(client, f"host-{number // GUESTS_PER_HOST}").start(vm, f"web-{number}")
        client.begin(vm, "modify", api=f"resize {number}").end()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, numbers))
    until(lambda: not buffer_of(client._state).size, 120)  # a close has little time to write
