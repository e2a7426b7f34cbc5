"""Each text in the table of errors at connect is part of a message in the source.

The tests that cause these errors compare their classes with the table; see `documented`.
"""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from support.connect_errors import ERROR_BY_TEXT

ROOT = Path(__file__).parents[3]


@pytest.mark.second_tier
def test_each_listed_text_is_in_the_source() -> None:
    folders = ("backends", "distjob/backend", "distjob/_util")
    files = [file for folder in folders for file in (ROOT / folder).rglob("*.py")]
    nodes = [node for file in files for node in ast.walk(ast.parse(file.read_bytes()))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    strings = "\n".join(
        str(node.value)
        for node in nodes
        if isinstance(node, ast.Constant) and node not in docstrings
    )
    assert ERROR_BY_TEXT
    without_status = {text.rstrip("0123456789") for text in ERROR_BY_TEXT}
    assert {text for text in without_status if text not in strings} == set()
