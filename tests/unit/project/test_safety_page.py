"""The pages that lead through the code name functions that exist, and tests that the gate runs."""

from __future__ import annotations

import re

import pytest

from support.plugins.tiers import TESTS, tier_of_file

ROOT = TESTS.parent
PAGE = (ROOT / "docs/development/safety.md").read_text()


@pytest.mark.parametrize(("page", "at_least"), [("safety.md", 16), ("architecture.md", 11)])
def test_each_listed_function_is_defined_in_its_file(page: str, at_least: int) -> None:
    text = (ROOT / "docs/development" / page).read_text()
    listed = re.findall(r"`([\w.]+)` in `([\w./]+)`", text)
    assert len(listed) >= at_least
    for name, file in listed:
        source = (ROOT / file).read_text()
        for part in name.split("."):
            assert re.search(rf"(def|class|static .*) {part}[(:]", source), (name, file)


def test_each_listed_test_is_in_the_gate() -> None:
    listed = re.findall(r"`tests/([\w./]+)`", PAGE)
    assert len(listed) > 15
    assert [file for file in listed if tier_of_file(file) > 2] == []
