"""The shape of the package: no import cycles, and only public names on ``distjob``."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

import distjob

ROOT = Path(__file__).parents[3]


def module_name(path: Path) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def imported_names(node: ast.AST) -> Iterator[str]:
    """Yield the dotted names that ``node`` imports at run time, also inside functions."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in node.orelse if for_types else ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield from imported_names(child)


def check_acyclic(sources: dict[str, bytes]) -> None:
    """Raise CycleError if the modules, given by name, import each other."""
    graph = {
        module: {
            name if name in sources else name.rpartition(".")[0]
            for name in imported_names(ast.parse(source))
        }
        for module, source in sources.items()
    }
    TopologicalSorter(graph).prepare()


@pytest.mark.second_tier
def test_no_import_cycle_outside_compat() -> None:
    sources = {
        module_name(path.relative_to(base)): path.read_bytes()
        for base in (ROOT, ROOT / "backends")
        for path in base.glob("distjob*/**/*.py")
        if "_compat" not in path.relative_to(base).parts
    }
    assert {"distjob.client", "distjob_redis"} <= sources.keys()
    check_acyclic(sources)


def test_import_inside_a_function_counts_as_a_cycle() -> None:
    with pytest.raises(CycleError):
        check_acyclic({"p.a": b"from p import b", "p.b": b"def f():\n    from p.a import x"})


def test_dir_lists_only_public_names() -> None:
    assert set(dir(distjob)) == {*distjob.__all__, "__version__"}
