"""Test placements on every store, with the blocking and asyncio APIs.

A placement lists the hosts on which a VM's process exists. `Host.start` adds the host's entry, its
claim, which never expires. Hosts use the blocking client, as libvirt's hook does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from distjob import BadRequest, Client, Placement, RecordError, WrongHost
from distjob.placement import saves
from distjob.placement.host import Host
from distjob.placement.machines import Identity
from support.placement import corrupt


@pytest.fixture
def host(open_store) -> Iterator[Callable[[str], Host]]:
    with ExitStack() as stack:
        yield lambda name: Host(stack.enter_context(Client(open_store(), ttl=60)), name)


def test_exactly_one_of_several_concurrent_starts_is_admitted(host, clients) -> None:
    hosts = [host(name) for name in "abcd"]
    with ThreadPoolExecutor(len(hosts)) as pool:
        starts = {one.name: pool.submit(one.start, "vm", "web-1") for one in hosts}
    winner = tuple(name for name, start in starts.items() if start.exception() is None)
    refusals = [start.exception() for start in starts.values() if start.exception()]
    assert [(type(error), error.hosts) for error in refusals] == [(WrongHost, winner)] * 3
    assert clients("reader").placement("vm").hosts == winner


def test_a_claim_outlives_its_client_until_the_host_is_declared_off(host, clients) -> None:
    a, b, operator = host("a"), host("b"), clients("operator")
    for vm in ("vm-1", "vm-2", "é:." * 61):
        a.start(vm, "web")
    b.start("vm-2", "web", incoming=True)
    a.client.close()
    assert (operator.sweep(), operator.list()) == ([], [])
    with pytest.raises(BadRequest, match="powered_off=True"):
        operator.release_claims("a", powered_off=False)
    with pytest.raises(BadRequest, match="powered_off=True"):
        operator.release_claim("vm-1", "a", powered_off="no")
    assert operator.release_claim("vm-1", "b", powered_off=True) is False
    assert operator.release_claim("vm-1", "a", powered_off=True) is True
    assert operator.placement("vm-1") == Placement(vm="vm-1")
    assert operator.placement("x" * 255).claims == ()
    released = operator.release_claims("a", powered_off=True)
    assert [one.vm for one in released] == ["vm-2", "é:." * 61]
    assert [(one.vm, one.hosts) for one in operator.placements()] == [("vm-2", ("b",))]


def test_an_unreadable_placement_admits_no_start(host, clients) -> None:
    a, reader = host("a"), clients("reader")
    corrupt(a.client, "vm")
    with pytest.raises(RecordError, match="placement record is corrupt"):
        a.start("vm", "web-1")
    assert [(one.vm, bool(one.unreadable)) for one in reader.placements()] == [("vm", True)]
    assert reader.list() == []


def test_claims_of_two_machines_with_one_name_are_not_released_together(host, clients) -> None:
    for number in 1, 2:
        host(Identity("a", f"os:{number}")).start(f"vm-{number}", "web")
    operator = clients("operator")
    with pytest.raises(BadRequest, match="several machines are named 'a'"):
        operator.release_claims("a", powered_off=True)
    assert len(operator.placements()) == 2


def test_record_of_a_managed_save_outlives_its_client(host) -> None:
    a, b = host("a"), host("b")
    a.update_saves("vm", lambda old: saves.recorded(old, "image", saves.Save("a")))
    a.client.close()
    b.confirm("vm", "web")
    assert b.update_saves("vm", dict) == {"image": saves.Save("a", outdated=True, started_on="b")}
