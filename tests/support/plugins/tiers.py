"""Divide the tests into two tiers, and select one with ``--tier``.

The first tier is what plain ``pytest`` runs. It needs only the ``test`` extra and one server of
each store. The second tier has the tests that need more, and the slow ones. A run that names files
or uses ``-k`` selects from both.
"""

from __future__ import annotations

import functools
from pathlib import Path

import pytest

from support.plugins.xdist_groups import is_narrowed, names_used_by

TESTS = Path(__file__).parents[2]
SECOND_TIER_FIXTURES = frozenset(
    {
        *("redis_cluster", "redis_sentinel", "etcd_cluster", "zookeeper_cluster"),
        *("spawn_newer_etcd", "browser", "libvirtd", "libvirt_pair", "hooked_hosts"),
    }
)
FIRST_TIER_FAULT_TESTS = (
    "**/test_contract.py",
    "cli/test_run.py",
    "cli/test_watchdog.py",
    "redis/test_lost_writes.py",
    "sqlite/test_kill.py",
    "test_outages.py",
    "test_fences.py",
    "test_identity.py",
    "test_real_signals.py",
    "test_servers.py",
)
"""The other files in tests/fault belong to the second tier."""
SECOND_TIER_PATHS = (
    "unit/libvirt",
    "unit/project/test_deploy.py",
    "unit/project/test_install_check.py",
    "unit/project/test_packaging.py",
    "unit/project/test_site.py",
)
"""The first tier does not import these, so they may use the packages of the ``dev`` extra."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=("1", "2", "all"),
        help="the tier of tests to run (default: 1, or all if files or -k are given)",
    )


def selected_tier(config: pytest.Config) -> str:
    return config.getoption("tier") or ("all" if is_narrowed(config) else "1")


@functools.cache
def in_second_tier_path(path: Path) -> bool:
    faults = TESTS / "fault"
    if path.is_relative_to(faults) and path.suffix == ".py":
        return all(path not in faults.glob(pattern) for pattern in FIRST_TIER_FAULT_TESTS)
    return any(path.is_relative_to(TESTS / name) for name in SECOND_TIER_PATHS)


def tier_of(item: pytest.Item) -> str:
    second = (
        in_second_tier_path(item.path)
        or item.get_closest_marker("second_tier")
        or SECOND_TIER_FIXTURES & names_used_by(item)
    )
    return "2" if second else "1"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return (selected_tier(config) == "1" and in_second_tier_path(collection_path)) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier = selected_tier(config)
    if tier != "all":
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]


def pytest_fixture_setup(fixturedef: pytest.FixtureDef, request: pytest.FixtureRequest) -> None:
    """Catch a fixture that a test requests at run time, where `tier_of` cannot see it."""
    if fixturedef.argname in SECOND_TIER_FIXTURES and selected_tier(request.config) == "1":
        raise pytest.UsageError(f"a test that uses {fixturedef.argname} needs the mark second_tier")


def pytest_report_header(config: pytest.Config) -> str:
    tier = selected_tier(config)
    return f"tier: {tier}" + ("; `make test-all` runs both tiers" if tier != "all" else "")
