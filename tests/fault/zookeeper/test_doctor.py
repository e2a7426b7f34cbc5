"""What is said of the servers behind the settings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distjob.backend.opened import Blocking
from distjob.testing.contract import try_until
from distjob_zookeeper import backend
from distjob_zookeeper.client import connection
from support.backends.zookeeper import Open
from support.servers import ZookeeperCluster

if TYPE_CHECKING:
    import pytest


def examined(store: Blocking) -> dict[str, str]:
    assert backend.examine is not None
    return {finding.what: finding.level for finding in backend.examine(store)}


def level_of(found: dict[str, str], part: str) -> str:
    (level,) = {level for what, level in found.items() if part in what}
    return level


def test_one_server(hosts: str, opened: Open) -> None:
    found = examined(opened(hosts))
    assert level_of(found, "standalone") == "ok"
    assert level_of(found, "only one server:") == "warning"
    assert level_of(found, "open ACLs") == "ok"
    assert "danger" not in found.values()


def test_nodes_that_are_open_to_all(hosts: str, opened: Open, fresh_namespace: str) -> None:
    below = f"{hosts}/{fresh_namespace}"
    opened(below)
    found = examined(opened(below, user="distjob", password="s3cret"))
    assert level_of(found, "was created before zookeeper.user was set") == "warning"


def test_a_password_that_can_be_read_is_warned_of(
    hosts: str,
    opened: Open,
    fresh_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Not on loopback: the test takes that for a network."""
    below = f"{hosts}/{fresh_namespace}"
    opened(below, user="distjob", password="s3cret")
    assert "without TLS" not in caplog.text
    monkeypatch.setattr(connection, "stays_here", lambda _: False)
    store = opened(below, user="distjob", password="s3cret")
    assert "is reached without TLS: the password can be read" in caplog.text
    assert "s3cret" not in caplog.text
    assert level_of(examined(store), "no TLS") == "warning"


def test_an_ensemble(zookeeper_cluster: ZookeeperCluster, opened: Open) -> None:
    store = opened(zookeeper_cluster.hosts, timeout=5.0)
    found = examined(store)
    assert [what for what in found if ", leader" in what]
    assert "danger" not in found.values()
    one = zookeeper_cluster.nodes[0]
    if one.version == "3.8.0":
        assert level_of(found, f"{one.address} can leave a request unanswered") == "warning"
    assert level_of(examined(opened(one.hosts)), "lists only one server") == "warning"
    one.kill()
    try_until(lambda: store.read("vm"))
    found = examined(store)
    assert level_of(found, "2 of 3 servers") == "warning"
    assert level_of(found, f"{one.address} cannot be reached") == "warning"
