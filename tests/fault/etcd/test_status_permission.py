"""A user with the documented role, on etcd releases that show their status only to root.

These are releases 3.5.28 to 3.5.31 and 3.6.0 to 3.6.11. Releases 3.4.42, 3.5.28 and 3.6.9 also
restrict the member list to root.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from distjob import Client, Job
from distjob.cli.app import cli
from distjob.config import load, open_backend, open_backend_async
from distjob.testing.sync_adapter import ProxyClient
from distjob_etcd import EtcdSettings, backend
from distjob_etcd.client.channel import Http2Channel
from distjob_etcd.client.members import ALARM, MEMBERS, STATUS
from distjob_etcd.faults import Code, Failure
from support.backends.etcd import open_etcd
from support.servers import EtcdCluster, EtcdNode
from support.servers.plan import NEWER_ETCD
from support.wait import until

SECRET, ROOT = "s3cret", "r00t"
DOCS = Path(__file__).parent.parent.parent.parent / "docs"


@pytest.fixture
def auth_server(spawn_newer_etcd: Callable[..., EtcdNode]) -> EtcdNode:
    """Return a server with auth enabled, and the role and user from the docs' page on etcd."""
    node = spawn_newer_etcd()
    assert tuple(map(int, node.version.split("."))) >= NEWER_ETCD
    text = (DOCS / "reference" / "stores" / "etcd.md").read_text()
    commands = re.findall(r"etcdctl ((?:role|user|auth) .+)", text)
    assert commands[-1] == "auth enable"
    for command in commands:
        args = command.removesuffix("--no-password").split()  # as the page says for passwords
        if args[:2] == ["user", "add"]:
            args[2] += f":{ROOT if args[2] == 'root' else SECRET}"
        node.cli(*args)
    return node


def settings_for(node: EtcdNode, user: str, password: str) -> dict[str, Any]:
    etcd = {"endpoints": node.endpoints, "timeout": 5.0, "user": user, "password": password}
    return {"namespace": "prod", "backend": "etcd", "etcd": etcd, "disposable": True}


def user_can_read_status(node: EtcdNode) -> bool:
    """Return whether etcdctl may read the endpoint status as the user distjob."""
    try:
        node.cli("--user", f"distjob:{SECRET}", "endpoint", "status")
    except RuntimeError as error:
        refusal = str(error)
    else:
        return True
    assert "permission denied" in refusal
    return False


@pytest.fixture(params=["blocking", "asyncio"])
def clients(request: pytest.FixtureRequest, auth_server: EtcdNode) -> Iterator[list[Any]]:
    """Yield two clients that authenticate as the documented user."""
    settings = load(settings_for(auth_server, "distjob", SECRET))

    def client(name: str) -> Any:
        if request.param == "asyncio":
            return ProxyClient(partial(open_backend_async, settings), controller=name)
        return Client(open_backend(settings), controller=name)

    with client("one") as client_a, client("two") as client_b:
        yield [client_a, client_b]


def test_documented_role_can_begin_wait_for_and_end_jobs(clients: list[Any]) -> None:
    client_a, client_b = clients
    first = client_a.begin("vm", Job.MODIFY)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client_b.begin, "vm", Job.MODIFY, wait=60.0)
        until(lambda: client_a.status("vm").waiters)
        first.end()
        second = waiting.result()
    assert second.token > first.token
    second.end()
    assert list(client_a.list()) == []


def doctor(node: EtcdNode, user: str, password: str, folder: Path) -> dict[str, str]:
    """Run ``distjob doctor`` as ``user``, and return each finding's level by its message."""
    file = folder / "distjob.yaml"
    file.write_text(json.dumps(settings_for(node, user, password)))
    result = CliRunner().invoke(cli, ["doctor", "--config", str(file), "--json"])
    assert result.exit_code == 0, result.output
    return {finding["what"]: finding["level"] for finding in json.loads(result.stdout)["findings"]}


def test_doctor_notes_that_the_user_may_not_read_the_status(
    auth_server: EtcdNode, tmp_path: Path
) -> None:
    hidden = f"only root may read the version, space and leader of etcd at {auth_server.address}"
    findings = doctor(auth_server, "distjob", SECRET, tmp_path)
    assert (findings.get(hidden) == "ok") == (not user_can_read_status(auth_server))
    assert findings["all 1 endpoints answer"] == "ok"
    assert findings["authentication is on"] == "ok"
    assert any("a waiter got the job" in message for message in findings)
    # The warning about this CVE is only for older etcd releases.
    assert not [message for message in findings if "CVE-2026-33413" in message]


def test_doctor_as_root_reads_the_status(auth_server: EtcdNode, tmp_path: Path) -> None:
    findings = doctor(auth_server, "root", ROOT, tmp_path)
    assert findings["all 1 endpoints answer"] == "ok"
    assert not [
        message
        for message in findings
        if "only root may read" in message or "does not answer" in message
    ]


def test_store_opens_if_only_root_may_list_the_members(
    etcd_cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch, fresh_namespace: str
) -> None:
    """Simulates 3.5.28, which is no longer packaged, by injecting the permission errors."""
    called_methods: set[str] = set()
    call = Http2Channel.call

    async def denying_call(
        channel: Http2Channel,
        method: str,
        request: Any,
        *args: Any,
        **keys: Any,
    ) -> Any:
        called_methods.add(method)
        if method in (STATUS, MEMBERS, ALARM):
            return Failure(Code.PERMISSION_DENIED, "etcdserver: permission denied")
        return await call(channel, method, request, *args, **keys)

    monkeypatch.setattr(Http2Channel, "call", denying_call)
    settings = EtcdSettings(endpoints=tuple(etcd_cluster.endpoints), timeout=5.0)
    store = open_etcd(settings, fresh_namespace, 10.0)
    try:
        assert backend.examine is not None
        findings = [
            finding.what
            for finding in backend.examine(store)
            if "only root may read" in finding.what and finding.level == "ok"
        ]
        assert store.guarantees.failover == "none"  # the weakest guarantee
    finally:
        store.close()
    assert called_methods >= {STATUS, MEMBERS, ALARM}
    # One finding for each member's status, one for the member list, and one for the alarms.
    assert len(findings) == len(etcd_cluster.nodes) + 2
    for subject in ("version, space and leader", "the member list", "alarms"):
        assert any(subject in message for message in findings)
