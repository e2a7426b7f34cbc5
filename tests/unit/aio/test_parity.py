"""The asyncio client is the blocking one: names, arguments, words and errors are the same."""

from __future__ import annotations

import ast
import inspect
import textwrap

import pytest

import distjob
import distjob.aio
from distjob import client, lease
from distjob.aio import client as aio_client
from distjob.aio import lease as aio_lease

PAIRS = [
    (client.Client, aio_client.AsyncClient),
    (lease.Lease, aio_lease.Lease),
    (lease.AsyncJobLease, aio_lease.AsyncJobLease),
    (lease.Leases, aio_lease.Leases),
]
OF_THREADS = {"cancel"}
"""An argument that only they need: a task is cancelled by itself."""
ASKED = {"check"}
"""What is to be awaited if it asks the store."""
ENTERING = {"__enter__": "__aenter__", "__exit__": "__aexit__"}
ONLY_HERE = {"cancel_if_lost", "__await__"}
"""What only a task can do."""
IDS = [pair[0].__name__ for pair in PAIRS]


def public(kind: type) -> dict[str, object]:
    special = {"__init__", *ENTERING, *ENTERING.values(), "__await__"}
    return {
        name: inspect.getattr_static(kind, name)
        for name in dir(kind)
        if not name.startswith("_") or (name in special and name in _own(kind))
    }


def _own(kind: type) -> set[str]:
    return {name for base in kind.__mro__[:-1] for name in vars(base)}


@pytest.mark.parametrize(("blocking", "on_asyncio"), PAIRS, ids=IDS)
def test_the_same_names(blocking: type, on_asyncio: type) -> None:
    expected = {ENTERING.get(name, name) for name in public(blocking)}
    assert set(public(on_asyncio)) - ONLY_HERE == expected


@pytest.mark.parametrize(("blocking", "on_asyncio"), PAIRS, ids=IDS)
def test_the_same_arguments_and_words(blocking: type, on_asyncio: type) -> None:
    compared = 0
    for name, method in public(blocking).items():
        other = public(on_asyncio)[ENTERING.get(name, name)]
        if isinstance(method, property):
            assert isinstance(other, property)
            assert method.fget is other.fget or name == "guarantees"
            continue
        mine, its = _arguments(method), _arguments(other)
        for own in ("store", "runner") if name == "__init__" else ():  # each of its own world
            mine.pop(own, None)
            its.pop(own, None)
        mine = {one: what for one, what in mine.items() if one not in OF_THREADS}
        assert mine == its, name
        if not name.startswith("__"):
            assert method.__doc__, name
            assert inspect.getdoc(method) == inspect.getdoc(other), name
            compared += 1
    assert compared >= 3


def _arguments(method: object) -> dict[str, tuple[object, object, object]]:
    found = inspect.signature(method).parameters.values()
    return {one.name: (one.kind, one.default, one.annotation) for one in found}


def test_connect_takes_the_same() -> None:
    assert _arguments(distjob.connect) == _arguments(distjob.aio.connect)
    assert inspect.getdoc(distjob.connect) == inspect.getdoc(distjob.aio.connect)


def test_results_are_of_the_same_types() -> None:
    """But that they are to be awaited, and that leases are those of asyncio."""
    for blocking, on_asyncio in PAIRS:
        for name, method in public(blocking).items():
            other = public(on_asyncio)[ENTERING.get(name, name)]
            if not isinstance(method, property) and not name.startswith("__") and name not in ASKED:
                mine = inspect.signature(method).return_annotation
                assert inspect.signature(other).return_annotation == mine, name


@pytest.mark.parametrize(("blocking", "on_asyncio"), PAIRS, ids=IDS)
def test_editors_see_the_first_sentence(blocking: type, on_asyncio: type) -> None:
    """They read the source, in which the rest is copied at run time."""
    [found] = ast.parse(textwrap.dedent(inspect.getsource(on_asyncio))).body
    assert isinstance(found, ast.ClassDef)
    seen = {
        node.name: ast.get_docstring(node)
        for node in found.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name[0] != "_"
    }
    for name, shown in seen.items():
        told = inspect.getdoc(getattr(blocking, name)) if hasattr(blocking, name) else shown
        assert shown, name
        assert told
        assert shown.partition("\n\n")[0].split() == told.partition("\n\n")[0].split(), name
