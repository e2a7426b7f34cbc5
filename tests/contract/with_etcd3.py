"""Run the store contract, and the tests of a shared client, on python-etcd3.

python-etcd3 needs protobuf 3.20, which the other tests' packages exclude. So this file has a name
that pytest does not collect by default, and ``.ci/matrix.py etcd3`` runs it in its own venv.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import distjob
import distjob.aio
from contract import test_etcd
from distjob import Job
from distjob.config import Settings
from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import Woken
from distjob_etcd import EtcdSettings
from distjob_etcd.settings import _WithClient
from support.backends.etcd import commit_waking, open_etcd, received
from support.servers import EtcdNode

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # etcd3's generated code is old
    import etcd3

TIMEOUT = 10.0
LOGIN = {"user": "root", "password": "secret"}


def client_of(node: EtcdNode, **login: str) -> Any:
    return etcd3.client(host=node.host, port=node.port, **login)


class TestEtcdWithEtcd3Client(test_etcd.TestEtcd):
    """All stores share one etcd3 client."""

    @pytest.fixture
    def section(self, etcd_server: EtcdNode) -> Iterator[EtcdSettings]:
        with client_of(etcd_server) as client:
            yield _WithClient(client=client, timeout=TIMEOUT)


@pytest.mark.parametrize(
    "modules", ["etcd3, distjob_etcd.store_connection", "distjob_etcd.store_connection, etcd3"]
)
def test_both_libraries_can_be_imported_in_either_order(modules: str) -> None:
    """Both register an rpc.proto with protobuf."""
    subprocess.run([sys.executable, "-c", f"import {modules}"], timeout=60, check=True)


def test_client_stays_open_when_distjob_closes(etcd_server: EtcdNode, fresh_namespace: str) -> None:
    with client_of(etcd_server) as client:
        section = _WithClient(client=client, timeout=TIMEOUT)
        settings = Settings(
            backend="etcd", namespace=fresh_namespace, section=section, disposable=True
        )
        with distjob.connect(settings) as jobs, jobs.begin("vm", Job.MODIFY) as lease:
            lease.check()
        assert client.get(f"distjob/{fresh_namespace}/format")[0] is not None


def test_client_beside_the_settings_is_excluded_by_the_settings_alone(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    section = {"endpoints": [etcd_server.address], "timeout": TIMEOUT}
    settings = {"namespace": fresh_namespace, "etcd": section, "disposable": True}
    with client_of(etcd_server) as client, distjob.connect(settings) as other:
        with distjob.connect(settings, client=client) as jobs, other.begin("vm", Job.MODIFY):
            assert jobs.try_begin("vm", Job.MODIFY) is None
        with pytest.raises(ConfigError, match="client=client"):
            distjob.connect(client)
        with pytest.raises(ConfigError, match=r"grpc\.aio channel"):
            asyncio.run(distjob.aio.connect(settings, client=client))


@pytest.mark.parametrize("login", [{}, LOGIN], ids=["token", "password"])
def test_client_with_another_name_for_the_server_is_verified_with_a_login(
    auth_server: EtcdNode, login: dict[str, str]
) -> None:
    section = {"endpoints": [f"localhost:{auth_server.port}"], "timeout": TIMEOUT, **login}
    with (
        client_of(auth_server, **LOGIN) as client,
        distjob.connect({"etcd": section, "disposable": True}, client=client) as jobs,
    ):
        jobs.begin("vm", Job.MODIFY).end()


@pytest.fixture
def auth_server(spawn_etcd: Callable[..., EtcdNode]) -> EtcdNode:
    node = spawn_etcd("--bcrypt-cost=4")
    node.cli("user", "add", "root:secret")
    node.cli("user", "grant-role", "root", "root")
    node.cli("auth", "enable")
    return node


def invalidate_tokens(node: EtcdNode) -> None:
    node.cli("--user=root:secret", "auth", "disable")
    node.cli("auth", "enable")


def test_invalid_token_is_renewed_with_the_password_of_the_settings(
    auth_server: EtcdNode, caplog: pytest.LogCaptureFixture
) -> None:
    with client_of(auth_server, **LOGIN) as client:
        section = _WithClient(client=client, timeout=TIMEOUT, **LOGIN)
        with contextlib.closing(open_etcd(section, "ns")) as store:
            session = store.open_session(60.0, "me")
            invalidate_tokens(auth_server)
            assert store.keep_alive(session) is True
            assert received(store, session, Woken("vm", commit_waking(store, session), b"woken"))
    assert "cannot renew" not in caplog.text


def test_token_without_a_password_works_until_it_is_invalid_and_logs_a_warning(
    auth_server: EtcdNode, caplog: pytest.LogCaptureFixture
) -> None:
    with client_of(auth_server, **LOGIN) as client:
        section = _WithClient(client=client, timeout=TIMEOUT)
        with contextlib.closing(open_etcd(section, "ns")) as store:
            assert "set etcd.user and etcd.password" in caplog.text
            session = store.open_session(60.0, "me")
            assert store.keep_alive(session) is True
            invalidate_tokens(auth_server)
            with pytest.raises(BackendUnavailable, match="invalid auth token"):
                store.keep_alive(session)
            # The token is read for each request, so the application can replace it.
            with client_of(auth_server, **LOGIN) as fresh:
                client.metadata = fresh.metadata
            assert store.keep_alive(session) is True
