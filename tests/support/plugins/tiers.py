"""Give each test one of three tiers, and select tests with ``--tier`` and ``--part``.

1. Plain ``pytest``. It needs only the ``test`` extra and one server of each store.
2. The rest of ``.ci/run``. It may use the ``dev`` extra, libvirt and QEMU.
3. The rest of ``.ci/run full``, which is divided into `PARTS`.

A test has the tier of its file, unless it is marked ``second_tier`` or ``third_tier``. Its
repetitions on further stores and on clusters come later; see `tier_of`. A run that names files or
folders, or uses ``-k``, selects from all tiers.
"""

from __future__ import annotations

import functools
import hashlib
from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatch
from pathlib import Path

import pytest

from support.fixtures.stores import KINDS_AND_APIS
from support.plugins.xdist_groups import names_used_by
from support.servers import FIXTURES

TESTS = Path(__file__).parents[2]
TIER = pytest.StashKey[int]()
PARTS = ("stores", "clusters", "production", "libvirt", "hosts", "other")
CLUSTERS = frozenset({"redis_cluster", "redis_sentinel", "etcd_cluster", "zookeeper_cluster"})
FAILOVER_FILES = (
    "fault/etcd/test_cluster.py",
    "fault/etcd/test_settle.py",
    "fault/redis/test_cluster.py",
    "fault/redis/test_lost_writes.py",
    "fault/redis/test_sentinel.py",
    "fault/zookeeper/test_quorum.py",
    "fault/zookeeper/test_servers.py",
    "fault/zookeeper/test_settling.py",
    "fault/zookeeper/test_tasks_cut_off.py",
)
"""Only these files use clusters in the second tier."""
FILES = {
    "unit/libvirt/*": 2,
    "unit/project/test_deploy.py": 3,
    "unit/project/test_install_check.py": 2,
    "unit/project/test_packaging.py": 2,
    "unit/project/test_site.py": 3,
    "unit/*": 1,
    "sim/test_aborts.py": 1,
    "sim/test_invalid_leases.py": 1,
    "sim/test_races.py": 1,
    "sim/test_random_runs.py": 1,
    "sim/*": 2,
    "contract/test_sqlite*": 2,
    "contract/*": 1,
    "compat/*": 2,
    **dict.fromkeys(FAILOVER_FILES, 2),
    "fault*/test_contract.py": 2,
    "fault/cli/test_run.py": 2,
    "fault/cli/test_watchdog.py": 2,
    "fault/etcd/test_watch_costs.py": 2,
    "fault/libvirt/test_agent.py": 2,
    "fault/libvirt/test_driver_calls.py": 2,
    "fault/libvirt/test_driver_markers.py": 2,
    "fault/libvirt/test_hook.py": 2,
    "fault/redis/test_accepted_jobs.py": 2,
    "fault/redis/test_placement.py": 2,
    "fault/redis/test_replaced.py": 2,
    "fault/redis/test_settle.py": 2,
    "fault/redis/test_sharing.py": 2,
    "fault/sqlite/test_kill.py": 2,
    "fault/test_connection_rules.py": 2,
    "fault/test_fences.py": 2,
    "fault/test_forks.py": 2,
    "fault/test_identity.py": 2,
    "fault/test_late_renewal.py": 2,
    "fault/test_outages.py": 2,
    "fault/test_pytest_plugin.py": 2,
    "fault/test_real_signals.py": 2,
    "fault/zookeeper/test_ranges.py": 2,
    "fault/zookeeper/test_sessions.py": 2,
    "fault/*": 3,
}
"""The tier of each file; the first pattern that matches applies."""
NOT_IN_FIRST_TIER = CLUSTERS | {"spawn_newer_etcd", "browser", "libvirtd", "hooked_hosts"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=("1", "2", "3", "all"),
        help="the tier of tests to run (default: 1, or all if paths or -k are given)",
    )
    parser.addoption("--part", action="append", choices=PARTS, help="run only these parts")


@functools.cache
def selected_tier(config: pytest.Config) -> str:
    is_whole = all(TESTS.is_relative_to(config.invocation_params.dir / arg) for arg in config.args)
    return config.getoption("tier") or ("1" if is_whole and not config.option.keyword else "all")


@functools.cache
def file_of(path: Path) -> str:
    return str(path.relative_to(TESTS))


@functools.cache
def tier_of_file(file: str) -> int:
    return next((tier for pattern, tier in FILES.items() if fnmatch(file, pattern)), 1)


def variant_of(item: pytest.Item) -> str:
    """Return the store and API of a test that uses ``open_store``, such as "etcd+asyncio"."""
    variant = item.callspec.params.get("open_store") if hasattr(item, "callspec") else None
    return variant if variant in KINDS_AND_APIS else ""


def sample(items: Iterable[pytest.Item]) -> set[pytest.Item]:
    """Choose one single server and API for each test, by a hash so that a failure repeats."""
    variants = defaultdict(list)
    for item in items:
        if (variant := variant_of(item)).partition("+")[0] in ("redis", "etcd", "zookeeper"):
            test, _, parameters = item.name.partition("[")
            variants[item.parent, test, parameters.replace(variant, "", 1)].append(item)
    return {
        min(cases, key=lambda item: hashlib.sha256(item.name.encode()).digest())
        for cases in variants.values()
    }


def tier_of(item: pytest.Item, *, sampled: bool) -> int:
    """Return the tier of a test case. ``sampled`` says whether `sample` has chosen it."""
    file, store = file_of(item.path), variant_of(item).partition("+")[0]
    if item.get_closest_marker("third_tier"):
        return 3
    if CLUSTERS & names_used_by(item):
        return 2 if file in FAILOVER_FILES else 3
    tier = 2 if item.get_closest_marker("second_tier") else tier_of_file(file)
    if store in ("", "memory") or (sampled and file == "contract/test_client.py"):
        return tier
    return max(tier, 2) if sampled or store == "sqlite" else 3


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


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep the first tier from importing later files, which may need the ``dev`` extra."""
    if selected_tier(config) != "1" or not collection_path.is_relative_to(TESTS):
        return None
    return tier_of_file(file_of(collection_path)) > 1 or None


@pytest.hookimpl(tryfirst=True)  # -k must not change the sample
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier, parts, chosen = selected_tier(config), config.getoption("part"), sample(items)
    selected, deselected = [], []
    for item in items:
        item.stash[TIER] = tier_of(item, sampled=item in chosen)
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
