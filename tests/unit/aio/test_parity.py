"""Tests that the blocking and asyncio APIs have the same names, signatures and docstrings."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap

import pytest

import distjob
import distjob.aio
from distjob.aio import client as aio_client
from distjob.aio import lease as aio_lease
from distjob.sync import client, lease
from distjob.worker import aio as aio_worker
from support.docstrings import shared_doc

PAIRS = [
    (client.Client, aio_client.AsyncClient),
    (lease.Lease, aio_lease.Lease),
    (lease.AsyncJobLease, aio_lease.AsyncJobLease),
    (lease.Leases, aio_lease.Leases),
]
BLOCKING_ONLY_PARAMETERS = {"cancel"}
"""Parameters that the asyncio API does not need, because tasks can be cancelled directly."""
SOMETIMES_AWAITABLE = {"check"}
"""Methods that return an awaitable only if they query the store."""
ASYNC_NAMES = {"__enter__": "__aenter__", "__exit__": "__aexit__"}
ASYNCIO_ONLY_METHODS = {"cancel_if_lost", "__await__"}
"""Methods that only make sense in a task."""
IDS = [pair[0].__name__ for pair in PAIRS]


def public_members(cls: type) -> dict[str, object]:
    special = {"__init__", *ASYNC_NAMES, *ASYNC_NAMES.values(), "__await__"}
    return {
        name: inspect.getattr_static(cls, name)
        for name in dir(cls)
        if not name.startswith("_") or (name in special and name in _defined_names(cls))
    }


def _defined_names(cls: type) -> set[str]:
    return {name for base in cls.__mro__[:-1] for name in vars(base)}


@pytest.mark.parametrize(("blocking", "asynchronous"), PAIRS, ids=IDS)
def test_classes_have_the_same_public_names(blocking: type, asynchronous: type) -> None:
    expected = {ASYNC_NAMES.get(name, name) for name in public_members(blocking)}
    assert set(public_members(asynchronous)) - ASYNCIO_ONLY_METHODS == expected


@pytest.mark.parametrize(("blocking", "asynchronous"), PAIRS, ids=IDS)
def test_methods_have_the_same_parameters_and_docstrings(
    blocking: type, asynchronous: type
) -> None:
    compared = 0
    for name, method in public_members(blocking).items():
        other = public_members(asynchronous)[ASYNC_NAMES.get(name, name)]
        if isinstance(method, property):
            assert isinstance(other, property)
            assert method.fget is other.fget or name == "guarantees"
            continue
        expected, actual = _arguments(method), _arguments(other)
        # The types of these two parameters differ between the APIs.
        for parameter in ("store", "runner") if name == "__init__" else ():
            expected.pop(parameter, None)
            actual.pop(parameter, None)
        expected = {
            key: spec for key, spec in expected.items() if key not in BLOCKING_ONLY_PARAMETERS
        }
        assert expected == actual, name
        if not name.startswith("__"):
            assert method.__doc__, name
            assert shared_doc(method) == inspect.getdoc(other), name
            compared += 1
    # Guard against a loop that compares almost nothing.
    assert compared >= 3


def _arguments(method: object) -> dict[str, tuple[object, object, object]]:
    parameters = inspect.signature(method).parameters.values()
    return {param.name: (param.kind, param.default, param.annotation) for param in parameters}


@pytest.mark.parametrize("owner", [*(pair[1] for pair in PAIRS), aio_worker])
def test_asyncio_docstrings_describe_only_existing_arguments(owner: object) -> None:
    for name, function in inspect.getmembers(owner, inspect.isfunction):
        doc = inspect.getdoc(function) or ""
        section = doc.partition("Args:\n")[2].partition("\n\n")[0]
        described = set(re.findall(r"^    (\w+): ", section, re.MULTILINE))
        assert described <= set(_arguments(function)), name
        assert "JobCancelled: " not in doc, name


def test_connect_has_the_same_parameters_and_docstring() -> None:
    assert _arguments(distjob.connect) == _arguments(distjob.aio.connect)
    assert shared_doc(distjob.connect) == inspect.getdoc(distjob.aio.connect)


def test_methods_have_the_same_return_annotations() -> None:
    """The asyncio results must be awaited, and the lease names refer to the asyncio classes."""
    for blocking, asynchronous in PAIRS:
        for name, method in public_members(blocking).items():
            other = public_members(asynchronous)[ASYNC_NAMES.get(name, name)]
            if (
                not isinstance(method, property)
                and not name.startswith("__")
                and name not in SOMETIMES_AWAITABLE
            ):
                expected = inspect.signature(method).return_annotation
                assert inspect.signature(other).return_annotation == expected, name


@pytest.mark.parametrize(("blocking", "asynchronous"), PAIRS, ids=IDS)
def test_asyncio_source_repeats_the_docstring_summary(blocking: type, asynchronous: type) -> None:
    """Editors read the source, so they do not see the docstrings that are copied at run time."""
    [class_node] = ast.parse(textwrap.dedent(inspect.getsource(asynchronous))).body
    assert isinstance(class_node, ast.ClassDef)
    docstrings = {
        node.name: ast.get_docstring(node)
        for node in class_node.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name[0] != "_"
    }
    for name, source_doc in docstrings.items():
        blocking_doc = (
            inspect.getdoc(getattr(blocking, name)) if hasattr(blocking, name) else source_doc
        )
        assert source_doc, name
        assert blocking_doc
        assert (
            source_doc.partition("\n\n")[0].split() == blocking_doc.partition("\n\n")[0].split()
        ), name
