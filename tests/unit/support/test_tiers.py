"""Each test has a tier, and a part that ``.ci/run full`` runs."""

import ast
import subprocess
from types import SimpleNamespace

import pytest

from support.fixtures.stores import KINDS_AND_APIS
from support.plugins.tiers import (
    CASES,
    FILES,
    PARTS,
    SAMPLED,
    TESTS,
    file_of,
    matches,
    sample,
    tier_of,
)


class Case:
    function = None

    def __init__(self, file, variant="", marks=(), test="test", name="open_store", **others):
        self.path = self.parent = TESTS / file
        self.name = f"{test}[{'-'.join((variant, *others.values()))}]"
        self.nodeid = f"tests/{file}::{self.name}"
        self.callspec = SimpleNamespace(params={name: variant, **others})
        self.get_closest_marker = marks.__contains__


@pytest.mark.parametrize(
    ("case", "sampled", "tier"),
    [
        (Case("unit/test_new.py"), False, 1),
        (Case("unit/test_new.py", marks=["second_tier"]), False, 2),
        (Case("unit/test_new.py", marks=["second_tier", "third_tier"]), False, 3),
        (Case("unit/test_new.py", marks=["real_time"]), False, 2),
        (Case("unit/test_new.py", "asyncio"), False, 1),
        (Case("fault/test_new.py"), False, 2),
        (Case("fault/test_bench.py"), False, 3),
        (Case("fault/test_bench.py", marks=["second_tier"]), False, 2),
        (Case("fault/etcd/test_new.py", "threads"), False, 2),
        (Case("fault/redis/test_sentinel.py", "threads", name="api"), True, 2),
        (Case("fault/redis/test_sentinel.py", "threads", name="api"), False, 3),
        (Case("fault/etcd/test_new.py", "etcd-cluster"), True, 2),
        (Case("contract/a.py", "8", test="test_concurrent_increments_are_not_lost"), False, 3),
        (Case("contract/test_new.py", "etcd-cluster"), True, 3),
        (Case("contract/test_new.py", "memory+asyncio"), False, 1),
        (Case("contract/test_new.py", "sqlite"), False, 3),
        (Case("fault/test_reserved_steps.py", "memory", name="kind"), False, 2),
        (Case("contract/test_new.py", "etcd"), True, 2),
        (Case("contract/test_new.py", "etcd"), False, 3),
        (Case("contract/test_client.py", "etcd"), True, 1),
    ],
)
def test_tier_follows_the_file_the_marks_and_the_store(case, sampled, tier):
    assert tier_of(case, sampled=sampled) == tier


def test_sample_has_each_test_once_and_uses_all_eight_variants_in_any_order():
    tests = [f"test_{number}" for number in range(40)]
    cases = [Case("test.py", variant, test=test) for test in tests for variant in KINDS_AND_APIS]
    assert sample(cases) == sample(reversed(cases))
    names, variants = zip(*(case.name.split("[") for case in sample(cases)), strict=True)
    assert (sorted(names), len(set(variants))) == (sorted(tests), 8)


@pytest.mark.parametrize("apis", [("threads", "asyncio"), ("asyncio", "threads")])
def test_sample_does_not_choose_a_case_of_the_third_tier(apis):
    file = "fault/redis/test_sentinel.py"
    late, other = Case(file, apis[0], ["third_tier"], name="api"), Case(file, apis[1], name="api")
    assert sample([late, other]) == {other}


def test_sample_has_each_value_of_the_other_parameters():
    cases = [Case("test.py", store, way=way) for store in ("redis", "etcd") for way in "abc"]
    assert sorted(case.callspec.params["way"] for case in sample(cases)) == ["a", "b", "c"]


@pytest.mark.parametrize("pattern", [*CASES, *SAMPLED])
def test_each_listed_case_names_a_test(pattern):
    file, _, test = pattern.partition("::")
    contract = (TESTS.parent / "distjob/testing/contract").rglob("*.py")
    sources = contract if "*" in file else [TESTS / file]
    assert any(f"def {test.partition('[')[0].rstrip('*')}" in path.read_text() for path in sources)


def test_each_pattern_matches_a_file():
    files = [file_of(path) for path in TESTS.rglob("test_*.py")]
    assert [name for name in FILES if not any(matches(file, name) for file in files)] == []


def test_unknown_part_is_refused_with_the_names_of_all_parts():
    command = [TESTS.parent / ".ci/run", "full", "typo"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert result.stderr.rpartition(":")[2].split() == ["gate", *PARTS, "versions"]


@pytest.mark.second_tier
def test_only_three_files_that_pytest_does_not_collect_have_tests():
    """The release checklist, the part "versions" and test_pytest_plugin.py each run one."""
    found = {
        file_of(path)
        for path in TESTS.rglob("*.py")
        if not path.name.startswith("test_")
        for node in ast.parse(path.read_text()).body
        if getattr(node, "name", "").startswith(("test_", "Test"))
    }
    assert found == {"compat/data/record.py", "contract/with_etcd3.py", "scripts/plugin_suite.py"}
