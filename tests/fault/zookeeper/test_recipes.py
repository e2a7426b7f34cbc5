"""`ZookeeperRecipe.make`: a user's factory for kazoo clients, for options that settings lack.

The factory adds its options, but distjob still starts, replaces and stops the clients.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_digest_acl

import distjob
import distjob.aio
from distjob import AsyncJob, Job
from distjob.config import Settings, backends
from distjob.errors import ConfigError
from distjob.store import Store
from distjob.testing.contract import committed, receive_woken, try_until
from distjob_zookeeper import ZookeeperRecipe
from distjob_zookeeper.layout import Layout
from support.backends.zookeeper import TTL, connection_of, kazoo_of

if TYPE_CHECKING:
    from collections.abc import Iterator

LOGIN = ("digest", "theirs:s3cret")


class RecordingFactory:
    """A factory that records its clients. They log in with credentials unknown to distjob."""

    def __init__(self) -> None:
        self.clients: list[KazooClient] = []

    def __call__(self, **options: Any) -> KazooClient:
        acl = [make_digest_acl(*LOGIN[1].split(":"), all=True)]
        self.clients.append(KazooClient(auth_data=[LOGIN], default_acl=acl, **options))
        return self.clients[-1]


@pytest.fixture
def layout(fresh_namespace: str) -> Layout:
    """Use a chroot, because the test's ACL on a shared ``/distjob`` would lock other tests out."""
    return Layout(fresh_namespace, f"/{fresh_namespace}")


def connect(hosts: str, namespace: str, make: Any, ttl: float = TTL) -> Store:
    section = ZookeeperRecipe(hosts=f"{hosts}/{namespace}", timeout=1.0, make=make)
    return backends.connect("zookeeper", section, namespace, ttl)


@pytest.fixture
def recipe() -> Iterator[RecordingFactory]:
    recipe = RecordingFactory()
    yield recipe
    for client in recipe.clients:
        assert not client.connected, "every client must have been stopped"


def test_store_uses_the_factorys_client_and_its_acl(
    hosts: str, fresh_namespace: str, recipe: RecordingFactory, admin: KazooClient, layout: Layout
) -> None:
    store = connect(hosts, fresh_namespace, recipe)
    assert kazoo_of(store) is recipe.clients[0]
    session = store.open_session(TTL, "me")
    version = committed(store, "vm", b"x", session, session)
    receive_woken(store, session, version)
    assert store.keep_alive(session)
    admin.add_auth(*LOGIN)
    assert admin.get_acls(layout.session(session))[0][0].id.id.startswith("theirs:")
    store.close()


def test_jobs_work_with_a_recipe_in_both_apis(
    hosts: str, fresh_namespace: str, recipe: RecordingFactory
) -> None:
    section = ZookeeperRecipe(hosts=f"{hosts}/{fresh_namespace}", make=recipe)
    settings = Settings(backend="zookeeper", namespace=fresh_namespace, section=section)
    with distjob.connect(settings) as jobs, jobs.begin("vm", Job.MODIFY) as lease:
        assert jobs.status("vm").holders[0].token == lease.token

    async def steps() -> None:
        async with (
            distjob.aio.connect(settings) as jobs,
            jobs.begin_async("vm", AsyncJob.BACKUP) as lease,
        ):
            assert lease.token > 0

    asyncio.run(steps())


def test_factory_is_called_again_when_the_client_is_replaced(
    hosts: str, fresh_namespace: str, recipe: RecordingFactory
) -> None:
    store = connect(hosts, fresh_namespace, recipe, 1.0)
    store.open_session(1.0, "me")
    made = len(recipe.clients)  # two if the first connection was half a TTL old by then
    # The servers reject a client that has seen a later zxid than theirs.
    recipe.clients[-1].last_zxid = 2**62  # as if the servers had been restored
    connection_of(store).connection.reconnect()
    new_session = try_until(lambda: store.open_session(1.0, "again"))
    assert len(recipe.clients) > made
    assert store.keep_alive(new_session)
    store.close()


@pytest.mark.parametrize("started", [True, False])
def test_factory_that_returns_an_existing_client_is_rejected(
    hosts: str, fresh_namespace: str, started: bool, layout: Layout
) -> None:
    """distjob neither uses nor changes that client."""
    existing_client = KazooClient(hosts=hosts)
    if started:
        existing_client.start()
    with pytest.raises(ConfigError, match=r"ZookeeperRecipe\.make"):
        connect(hosts, fresh_namespace, lambda **_: existing_client)
    assert existing_client.connected is started
    assert not existing_client.state_listeners
    existing_client.stop()
    existing_client.close()


def test_factory_that_starts_the_client_is_rejected(hosts: str, fresh_namespace: str) -> None:
    clients: list[KazooClient] = []

    def make_started_client(**options: Any) -> KazooClient:
        clients.append(KazooClient(**options))
        clients[-1].start()
        return clients[-1]

    with pytest.raises(ConfigError, match="must not start"):
        connect(hosts, fresh_namespace, make_started_client)
    clients[0].stop()
    clients[0].close()


def test_timeout_above_the_ttl_is_rejected_before_a_client_is_created(
    recipe: RecordingFactory,
) -> None:
    with pytest.raises(ConfigError, match=r"zookeeper\.timeout: must be at most session\.ttl"):
        # The TTL of 0.5 s is below the timeout of 1 s that `connect` sets.
        connect("a", "default", recipe, 0.5)
    assert recipe.clients == []
