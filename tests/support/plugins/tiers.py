"""Give each test one of three tiers, and select tests with ``--tier`` and ``--part``.

1. Plain ``pytest``. It needs only the ``test`` extra and one server of each store.
2. The rest of ``.ci/run``. It may use the ``dev`` extra, libvirt and QEMU.
3. The rest of ``.ci/run full``, which is divided into `PARTS`.

A test has the tier that tiers.toml gives its file, unless it is marked ``second_tier`` or
``third_tier``. Its repetitions on further stores, APIs and clusters come later; see `tier_of`.
A run that names files or folders, or uses ``-k``, selects from all tiers.

``.ci/matrix.py`` also runs later tiers, with only the ``test`` extra. It omits the tests that are
marked ``dev_extra``.
"""

from __future__ import annotations

import functools
import hashlib
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest
from hypothesis import is_hypothesis_test

from support.fixtures.stores import KINDS_AND_APIS
from support.plugins.xdist_groups import REAL_TIME, names_used_by
from support.servers import FIXTURES

TESTS = Path(__file__).parents[2]
TIER = pytest.StashKey[int]()
PARTS = ("stores", "clusters", "production", "libvirt", "hosts", "other")
CLUSTERS = frozenset({"redis_cluster", "redis_sentinel", "etcd_cluster", "zookeeper_cluster"})
STORE_FOLDERS = ("fault/redis/", "fault/etcd/", "fault/zookeeper/")
"""These test each store's failover. Elsewhere, a cluster repeats the test of a single server."""
_TABLES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
FILES, CASES, SAMPLED = _TABLES["files"], _TABLES["cases"], _TABLES["sampled"]
NOT_IN_FIRST_TIER = CLUSTERS | {"spawn_newer_etcd", "browser", "libvirtd", "hooked_hosts"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=("1", "2", "3", "all"),
        help="the tier of tests to run (default: 1, or all if paths or -k are given)",
    )
    parser.addoption("--part", action="append", choices=PARTS, help="run only these parts")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "dev_extra: needs more than the extra test")


@functools.cache
def selected_tier(config: pytest.Config) -> str:
    is_whole = all(TESTS.is_relative_to(config.invocation_params.dir / arg) for arg in config.args)
    return config.getoption("tier") or ("1" if is_whole and not config.option.keyword else "all")


@functools.cache
def file_of(path: Path) -> str:
    return str(path.relative_to(TESTS))


def matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name.removeprefix("tests/"), pattern.replace("[", "[[]"))


@functools.cache
def tier_of_file(file: str) -> int:
    return next((tier for pattern, tier in FILES.items() if matches(file, pattern)), 1)


@functools.cache
def _entries_for(test: str) -> tuple[list[str], dict[str, int]]:
    """Return a test function's sampled parameters, and its entries in the table of cases."""
    names = [name for pattern in SAMPLED if matches(test, pattern) for name in SAMPLED[pattern]]
    return names, {case: CASES[case] for case in CASES if matches(test, case.partition("[")[0])}


def _parameters_of(item: pytest.Item) -> dict[str, Any]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def store_of(item: pytest.Item) -> str:
    """Return the store of a test that uses ``open_store``, such as "etcd" for "etcd+asyncio"."""
    variant = _parameters_of(item).get("open_store")
    return variant.partition("+")[0] if variant in KINDS_AND_APIS else ""


def sampled_parameters(item: pytest.Item) -> set[str]:
    """Return the parameters of a case of whose values the gate runs only one combination."""
    parameters, (listed, _) = _parameters_of(item), _entries_for(item.nodeid.partition("[")[0])
    names = parameters.keys() & listed
    if store_of(item):
        names.add("open_store")
    is_in_memory = any(str(parameters[name]).startswith("memory") for name in names)
    return set() if is_in_memory else names


def sample(items: Iterable[pytest.Item]) -> set[pytest.Item]:
    """Choose one repetition of each case, by a hash so that a failure repeats."""
    repetitions = defaultdict(list)
    for item in items:
        if (names := sampled_parameters(item)) and _own_tier(item) < 3:
            others = [
                value if isinstance(value, str) else id(value)  # a value may be unhashable
                for name, value in _parameters_of(item).items()
                if name not in names
            ]
            repetitions[item.nodeid.partition("[")[0], *others].append(item)
    return {
        min(cases, key=lambda item: hashlib.sha256(item.name.encode()).digest())
        for cases in repetitions.values()
    }


def _own_tier(item: pytest.Item) -> int:
    """Return the tier from the marks, from tiers.toml, and from the use of a cluster."""
    file = file_of(item.path)
    if item.get_closest_marker("third_tier"):
        return 3
    if CLUSTERS & names_used_by(item) and not file.startswith(STORE_FOLDERS):
        return 3
    tier = 2 if item.get_closest_marker("second_tier") else tier_of_file(file)
    _, cases = _entries_for(item.nodeid.partition("[")[0])
    return max([tier, *(later for case, later in cases.items() if matches(item.nodeid, case))])


def tier_of(item: pytest.Item, *, sampled: bool) -> int:
    """Return the tier of a test case. ``sampled`` says whether `sample` has chosen it."""
    if sampled_parameters(item) and not sampled:
        return 3
    if item.get_closest_marker(REAL_TIME):  # the first tier must pass on a busy machine
        return max(_own_tier(item), 2)
    if is_hypothesis_test(item.function):  # its first use takes seconds in each worker
        return max(_own_tier(item), 2)
    if store_of(item) in ("", "memory") or file_of(item.path) == "contract/test_client.py":
        return _own_tier(item)
    return max(_own_tier(item), 2)


def part_of(item: pytest.Item) -> str:
    file, names = file_of(item.path), names_used_by(item)
    if file.startswith("fault/hosts/") or file == "fault/test_hook_burst.py":
        return "hosts"
    if "test_production" in file:
        return "production"
    if "libvirt/" in file:
        return "libvirt"
    if CLUSTERS & names or file == "fault/test_leader_campaign.py":
        return "clusters"
    return "stores" if FIXTURES & names and "browser" not in names else "other"


@functools.cache
def may_have_second_tier(path: Path) -> bool:
    """Return whether a file can have a test of the second tier, without importing it.

    The other tiers import the file, and fail if the answer is wrongly False.
    """
    file = file_of(path)
    if tier_of_file(file) == 3:
        return "second_tier" in path.read_text()
    if tier_of_file(file) == 1 and file.startswith("unit/"):
        return bool(re.search("second_tier|real_time|hypothesis|open_store", path.read_text()))
    return True


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import no file of another tier. That takes time, and may need the ``dev`` extra."""
    if not collection_path.is_relative_to(TESTS):
        return None
    tier, tier_of_path = selected_tier(config), tier_of_file(file_of(collection_path))
    if tier == "2" and collection_path.suffix == ".py":
        return not may_have_second_tier(collection_path) or None
    return (tier == "1" and tier_of_path > 1) or None


@pytest.hookimpl(tryfirst=True)  # -k must not change the sample
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier, parts, chosen = selected_tier(config), config.getoption("part"), sample(items)
    selected, deselected = [], []
    for item in items:
        item.stash[TIER] = tier_of(item, sampled=item in chosen)
        if item.stash[TIER] == 2 and not may_have_second_tier(item.path):
            raise pytest.UsageError(f"{item.nodeid} would run nowhere; mark it second_tier")
        in_tier = tier == "all" or item.stash[TIER] == int(tier)
        (selected if in_tier and (not parts or part_of(item) in parts) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def pytest_fixture_setup(fixturedef: pytest.FixtureDef, request: pytest.FixtureRequest) -> None:
    if fixturedef.argname in NOT_IN_FIRST_TIER and selected_tier(request.config) == "1":
        raise pytest.UsageError(f"a test that uses {fixturedef.argname} needs a later tier")


def pytest_report_header(config: pytest.Config) -> str:
    tier = selected_tier(config)
    return f"tier: {tier}" + ("; `.ci/run full` runs all three" if tier != "all" else "")
