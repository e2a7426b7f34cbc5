"""Every private name of a client library that a backend uses is listed here and still exists.

Any release of a library may remove a private name. Therefore the library has an upper version bound
in pyproject.toml, each name has a canary (a check that it exists), and `make matrix` runs the
canaries with the oldest and the newest version. Uses are found by their ``noqa: SLF001`` comments.
"""

from __future__ import annotations

import asyncio
import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import redis.asyncio
from kazoo.client import KazooClient

ROOT = Path(__file__).parents[3]
LIBRARIES = {"distjob_redis": "redis", "distjob_zookeeper": "kazoo", "distjob_etcd": "hpack"}
_PRIVATE_NAME = re.compile(r"""(?<!self)(?:\.|["'])(_[a-z]\w*)""")


async def _make_asyncio_connection() -> Any:
    return redis.asyncio.Redis().connection_pool.make_connection()


def connection() -> Any:
    """Return an unconnected redis-py connection."""
    return redis.Redis().connection_pool.make_connection()


def asyncio_connection() -> Any:
    """Return an unconnected redis-py asyncio connection."""
    return asyncio.run(_make_asyncio_connection())


CANARIES: dict[str, dict[str, tuple[Callable[[], Any], ...]]] = {
    # backend: {private name: factories of objects that must have it; they need no server}
    "distjob_redis": {
        "_sock": (connection,),
        "_command_packer": (connection,),
        "_writer": (asyncio_connection,),
        "_re_auth_token": (asyncio_connection,),
    },
    "distjob_zookeeper": {
        "_call": (KazooClient,),
        "_connection": (KazooClient,),
        "_expand_client_hosts": (lambda: KazooClient()._connection,),
        "_write_sock": (lambda: KazooClient()._connection,),
    },
    "distjob_etcd": {},
}


def private_names_used(backend: str) -> set[str]:
    """Return the private names on the lines of ``backend`` that suppress ruff's SLF001."""
    names = set()
    for file in (ROOT / "backends" / backend).rglob("*.py"):
        for line in file.read_text().splitlines():
            code, marker, _ = line.partition("# noqa: SLF001")
            if marker:
                names |= set(_PRIVATE_NAME.findall(code))
    return names


@pytest.mark.parametrize("backend", CANARIES)
def test_canaries_match_the_private_names_in_use(backend: str) -> None:
    assert private_names_used(backend) == set(CANARIES[backend])


@pytest.mark.parametrize(
    ("backend", "name"), [(backend, name) for backend in CANARIES for name in CANARIES[backend]]
)
def test_private_name_exists_in_the_library(backend: str, name: str) -> None:
    for factory in CANARIES[backend][name]:
        instance = factory()
        assert hasattr(instance, name), (
            f"{type(instance)} of {LIBRARIES[backend]} has no {name} any more"
        )


def test_private_methods_that_the_redis_dialers_override_exist() -> None:
    assert hasattr(connection(), "_connect")
    assert hasattr(redis.SSLConnection, "_wrap_socket_with_ssl")
    assert hasattr(asyncio_connection(), "_connect")
    assert hasattr(asyncio_connection(), "_connection_arguments")


def test_private_attribute_that_the_zookeeper_handler_sets_exists() -> None:
    assert hasattr(KazooClient().handler, "_running")


@pytest.mark.parametrize("backend", [backend for backend in CANARIES if CANARIES[backend]])
def test_library_with_private_names_has_an_upper_version_bound(backend: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    library = LIBRARIES[backend]
    [requirement] = [
        dependency
        for dependency in project["optional-dependencies"][backend.removeprefix("distjob_")]
        if re.match(rf"{library}\b", dependency)
    ]
    assert re.search(r",<\d+$", requirement), f"{requirement} needs an upper version bound"
