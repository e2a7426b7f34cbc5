"""All subclasses of `DistjobError` are defined in distjob/errors.py."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import pytest

from distjob import errors

ROOT = Path(__file__).parents[3]
PUBLIC = {
    name
    for name, value in vars(errors).items()
    if isinstance(value, type) and issubclass(value, errors.DistjobError)
}


@cache
def classes() -> list[tuple[str, str, set[str]]]:
    """Return the file, name and base class names of each class in the shipped packages."""
    found = []
    for folder in ("distjob", "backends"):
        for file in (ROOT / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_text())):
                if isinstance(node, ast.ClassDef):
                    bases = {ast.unparse(base).rpartition(".")[2] for base in node.bases}
                    found.append((str(file.relative_to(ROOT)), node.name, bases))
    return found


@pytest.mark.second_tier
@pytest.mark.xdist_group("packaging")  # so that one worker parses the source
def test_no_error_subclass_is_defined_outside_the_errors_module() -> None:
    """A private subclass that one place handles specially looks like its parent elsewhere.

    Backends use `distjob.backend.connection.StoreError` for a client library's error until it is
    converted to a public error.
    """
    error_names = set(PUBLIC)
    all_classes = classes()
    for _ in range(5):  # include indirect subclasses
        error_names |= {name for _, name, bases in all_classes if bases & error_names}
    derived = {
        (path, name)
        for path, name, bases in all_classes
        if bases & error_names and path != "distjob/errors.py"
    }
    assert derived == set()


@pytest.mark.second_tier
@pytest.mark.xdist_group("packaging")
def test_store_error_is_not_a_distjob_error() -> None:
    """Otherwise a handler for `DistjobError` could catch this internal error by mistake."""
    all_classes = {name: bases for _, name, bases in classes()}
    assert all_classes["StoreError"] == {"Exception"}
    assert "StoreError" not in PUBLIC
