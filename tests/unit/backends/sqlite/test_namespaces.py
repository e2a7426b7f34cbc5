"""A client creates the first namespace of a file, and only ``distjob init`` creates another."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Barrier

import pytest

import distjob
from distjob import ConfigError
from distjob.cli.demo.controller import demo_settings
from distjob.config import load
from distjob.config._redirection import Redirection
from distjob.testing._pytest.routes import FileRoute
from support.cli import invoke


@pytest.fixture
def settings(path):
    return lambda namespace, **more: {"sqlite": {"path": str(path)}, "namespace": namespace, **more}


@pytest.fixture(params=["blocking", "asyncio"])
def opens(request, settings):
    """Provide a function that returns whether a client can use a namespace."""

    async def on_asyncio(source):
        async with distjob.aio.connect(source):
            pass

    def opens(namespace, **more):
        try:
            if request.param == "asyncio":
                asyncio.run(on_asyncio(settings(namespace, **more)))
            else:
                distjob.connect(settings(namespace, **more)).close()
        except ConfigError:
            return False
        return True

    return opens


def test_second_namespace_is_refused_until_init(settings, opens, tmp_path, monkeypatch):
    monkeypatch.setattr("distjob.cli.init.sleep", lambda _: None)
    assert opens("prod")
    with pytest.raises(ConfigError, match=r"namespace 'prod', but not 'staging'.*'distjob init'"):
        distjob.connect(settings("staging"))
    assert not opens("staging")
    (file := tmp_path / "distjob.yaml").write_text(json.dumps(settings("staging")))
    assert invoke("init", "--config", file).exit_code == 0
    assert [opens(name) for name in ("staging", "prod", "default")] == [True, True, False]


def test_disposable_namespace_needs_no_init_and_does_not_count(opens):
    assert opens("before", disposable=True)
    assert opens("prod")
    assert opens("after", disposable=True)


@pytest.mark.parametrize("order", [(True, False), (False, True)])
@pytest.mark.parametrize("namespace", ["prod", "tooz"])
def test_namespace_counts_if_one_of_its_clients_is_not_disposable(opens, order, namespace):
    assert all(opens(namespace, disposable=disposable) for disposable in order)
    assert not opens("prd")


def test_one_of_concurrent_clients_creates_the_first_namespace(opens):
    assert opens("tables", disposable=True)
    barrier = Barrier(4)

    def race(namespace):
        barrier.wait()
        return opens(namespace)

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(race, "abcd")) == 1


@pytest.mark.parametrize("statement", ["DROP TABLE disposable", "DROP TABLE identity"])
def test_namespaces_of_a_file_from_an_earlier_release_open(path, settings, opens, statement):
    for namespace in "ab":
        with distjob.connect(settings(namespace, disposable=True)) as jobs:
            jobs.begin_async("vm", "backup").detach()
    with closing(sqlite3.connect(path)) as sql:
        sql.execute(statement)
    assert [opens(namespace) for namespace in "abc"] == [True, True, False]


@pytest.mark.parametrize(("stored", "counts"), [("tooz", False), ("prod", True)])
def test_stored_namespace_counts_unless_it_is_that_of_tooz(path, opens, stored, counts):
    assert opens(stored, disposable=True)
    with closing(sqlite3.connect(path)) as sql:
        sql.execute("DROP TABLE disposable")
    assert opens(stored, disposable=True)
    assert opens("new") is not counts


def test_demo_uses_its_own_namespace_instead_of_a_refused_one(settings, opens):
    assert opens("prod")
    chosen = [demo_settings(settings(name), "demo", 10).namespace for name in ("prod", "prd")]
    assert chosen == ["prod", "distjob-demo"]


def test_program_under_the_pytest_plugin_can_use_several_namespaces(tmp_path, settings):
    (file := tmp_path / "test.yaml").write_text(json.dumps(FileRoute(tmp_path).settings))
    for namespace in "ab":
        distjob.connect(Redirection(file).apply(load(settings(namespace)))).close()
