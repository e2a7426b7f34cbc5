"""The entry point of distjob's pytest plugin. PYTEST_DONT_REWRITE

pytest loads this module wherever distjob is installed, with or without the extra. So it is a
top-level module, and imports distjob only when a test uses the fixture.

An editable installation has a copy of this file. Run ``make venv`` after you change it.
"""

from __future__ import annotations

from argparse import ArgumentTypeError
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from distjob.testing import StoreFixture
    from distjob.testing._pytest.containers import Containers

_STORES = ("sqlite", "redis", "etcd", "zookeeper")
_CHOICES = f"{', '.join(_STORES)} or all"


def _parse_stores(text: str) -> list[str]:
    names = [name.strip() for name in text.split(",")]
    for name in names:
        if name not in (*_STORES, "all"):
            raise ArgumentTypeError(f"unknown store {name!r}; choose {_CHOICES}")
    return list(_STORES) if "all" in names else names


def pytest_addhooks(pluginmanager: Any) -> None:
    """Keep pytest from rewriting the assertions of the whole distribution.

    That adds seconds to the import of distjob, unless pytest has cached the result. pytest has no
    public way to opt out a package; if this one stops working, only that time is lost.
    """
    with suppress(AttributeError):
        marked = pluginmanager.rewrite_hook._must_rewrite  # noqa: SLF001
        marked.difference_update({"distjob", *(f"distjob_{store}" for store in _STORES)})


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("distjob").addoption(
        "--distjob-store",
        action="extend",
        type=_parse_stores,
        metavar="STORE[,STORE...]",
        help=f"run each test that uses distjob_store on {_CHOICES} (default: sqlite)",
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    # The private name leaves the tests alone if a project has its own fixture distjob_store.
    if "_distjob_backend" in metafunc.fixturenames:
        stores = metafunc.config.getoption("distjob_store") or ["sqlite"]
        metafunc.parametrize("_distjob_backend", list(dict.fromkeys(stores)))


@pytest.fixture
def _distjob_backend(pytestconfig: pytest.Config) -> str:
    """Return the store of a test that pytest cannot parametrize, such as a unittest method."""
    stores: set[str] = set(pytestconfig.getoption("distjob_store") or ["sqlite"])
    if len(stores) > 1:
        pytest.fail(
            "pytest cannot repeat this test on several stores; make distjob_store an argument of"
            " a plain test, or pass one store to --distjob-store",
            pytrace=False,
        )
    return stores.pop()


@pytest.fixture(scope="session")
def _distjob_containers() -> Iterator[Containers]:
    from distjob.testing._pytest.containers import Containers

    with closing(Containers()) as containers:
        yield containers


@pytest.fixture(autouse=True)
def _distjob_store_first(request: pytest.FixtureRequest) -> None:
    """Set up the store before a test's other fixtures, which could take jobs in the real one."""
    if "_distjob_backend" in request.fixturenames:
        request.getfixturevalue("distjob_store")


@pytest.fixture
def distjob_store_settings() -> Mapping[str, Any]:
    """Override this fixture to add your own settings, such as limits, to distjob_store."""
    return {}


@pytest.fixture
def distjob_store(
    _distjob_backend: str,
    _distjob_containers: Containers,
    distjob_store_settings: Mapping[str, Any],
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[StoreFixture]:
    """Provide a store with a new namespace, and point DISTJOB_CONFIG and open clients at it."""
    from distjob.testing._pytest.clients import redirected_clients
    from distjob.testing._pytest.routes import FileRoute, ServerRoute
    from distjob.testing._pytest.store import StoreFixture

    folder = tmp_path_factory.mktemp("distjob")
    route: FileRoute | ServerRoute
    if _distjob_backend == "sqlite":
        route = FileRoute(folder)
    else:
        route = ServerRoute(_distjob_backend, _distjob_containers.port_of(_distjob_backend))
    with closing(route):
        store = StoreFixture(route, folder, distjob_store_settings)
        monkeypatch.setenv("DISTJOB_CONFIG", str(store.path))
        with redirected_clients(store.settings, distjob_store_settings):
            yield store
