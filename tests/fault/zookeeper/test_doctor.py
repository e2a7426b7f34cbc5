"""The findings of ``distjob doctor`` for real ZooKeeper servers.

The fixture `open_zookeeper` opens a store. A finding's ``what`` is its message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from distjob.backend.wrappers import Blocking
from distjob.testing.contract import try_until
from distjob_zookeeper import backend
from distjob_zookeeper.client import connection, probes
from support.backends.zookeeper import Open
from support.servers import ZookeeperCluster

if TYPE_CHECKING:
    import pytest


def run_doctor(store: Blocking) -> dict[str, str]:
    """Run the doctor's checks, and return each finding's level by its message."""
    assert backend.examine is not None
    return {finding.what: finding.level for finding in backend.examine(store)}


def level_of(levels: dict[str, str], fragment: str) -> str:
    """Return the level of the findings whose message contains ``fragment``; they must all agree."""
    (level,) = {level for message, level in levels.items() if fragment in message}
    return level


def test_standalone_server_gets_a_warning_but_no_danger(hosts: str, open_zookeeper: Open) -> None:
    levels = run_doctor(open_zookeeper(hosts))
    assert level_of(levels, "standalone") == "ok"
    assert level_of(levels, "only one server:") == "warning"
    assert level_of(levels, "open ACLs") == "ok"
    assert "danger" not in levels.values()


def test_nodes_with_open_acls_get_a_warning_once_a_user_is_set(
    hosts: str, open_zookeeper: Open, fresh_namespace: str
) -> None:
    hosts_with_chroot = f"{hosts}/{fresh_namespace}"
    open_zookeeper(hosts_with_chroot)  # without a user, this creates znodes with open ACLs
    levels = run_doctor(open_zookeeper(hosts_with_chroot, user="distjob", password="s3cret"))
    assert level_of(levels, "was created before zookeeper.user was set") == "warning"


def test_password_without_tls_gets_a_warning_except_on_loopback(
    hosts: str,
    open_zookeeper: Open,
    fresh_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The test patches the loopback check, so that the local server counts as remote."""
    hosts_with_chroot = f"{hosts}/{fresh_namespace}"
    open_zookeeper(hosts_with_chroot, user="distjob", password="s3cret")
    assert "without TLS" not in caplog.text
    # `stays_here` is the check for a loopback address.
    monkeypatch.setattr(connection, "stays_here", lambda _: False)
    store = open_zookeeper(hosts_with_chroot, user="distjob", password="s3cret")
    assert "is reached without TLS: the password can be read" in caplog.text
    assert "s3cret" not in caplog.text
    assert level_of(run_doctor(store), "no TLS") == "warning"


def test_ensemble_gets_warnings_for_unlisted_and_unreachable_servers(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open
) -> None:
    store = open_zookeeper(zookeeper_cluster.hosts, timeout=5.0)
    levels = run_doctor(store)
    assert [message for message in levels if ", leader" in message]
    assert "danger" not in levels.values()
    node = zookeeper_cluster.nodes[0]
    if node.version == "3.8.0":  # Debian 12's version, which has the bug ZOOKEEPER-4537
        assert level_of(levels, f"{node.address} can leave a request unanswered") == "warning"
    assert level_of(run_doctor(open_zookeeper(node.hosts)), "lists only one server") == "warning"
    node.kill()
    # Retry while the store is unavailable: the kill can cause a reconnect or a leader election.
    try_until(lambda: store.read("vm"))
    levels = run_doctor(store)
    assert level_of(levels, "2 of 3 servers") == "warning"
    assert level_of(levels, f"{node.address} cannot be reached") == "warning"


def test_ttl_is_compared_with_the_election_of_an_ensemble(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_zookeeper(zookeeper_cluster.hosts, ttl=10.0)
    assert level_of(run_doctor(store), "(tickTime=100, syncLimit=20)") == "ok"
    short = open_zookeeper(zookeeper_cluster.hosts, ttl=9.0)
    assert level_of(run_doctor(short), "(tickTime=100, syncLimit=20)") == "warning"

    def refuse_conf(client, server, timeout, command=b"srvr"):
        if command == b"conf":
            return "conf is not executed because it is not in the whitelist.\n"
        return probes.query(client, server, timeout, command)

    monkeypatch.setattr("distjob_zookeeper.doctor.query", refuse_conf)
    assert level_of(run_doctor(store), "assuming tickTime=2000, syncLimit=5") == "ok"
