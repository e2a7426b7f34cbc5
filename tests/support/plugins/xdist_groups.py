"""Distribute the tests over xdist workers.

Each worker has its own servers, so tests may kill them. Tests that use the same kind of server form
a group (`group_of`) and run in one worker, so that each kind is started only once. These tests
mostly wait for leases to expire and servers to restart, so there are three workers for each core.
A worker stops its servers after each group, because even an idle cluster takes CPU time.
A run that selects single files or uses `-k` stays in one process.

Tests with the mark `real_time` form the last group, which starts when all other workers are done.
"""

from __future__ import annotations

import fcntl
import gc
import os
import zlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import is_hypothesis_test

from support.servers import FIXTURES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from xdist.workermanage import WorkerController

LAST = "etcd+asyncio"
"""After the tests of ``client=`` have used grpc.aio, a forked child may crash. A worker that ran
this group therefore gets no further group, and every test that forks belongs to a group, `FORKS` if
to no other.
"""
FORKS = "forks"
HYPOTHESIS = "hypothesis"
"""In each process that uses it, Hypothesis first takes seconds to read the source."""
REAL_TIME = "real_time"
MAX_WORKERS = 8
"""Each needs about 240 MB and its own servers, and more would only wait for the longest group."""
ORDER = (  # the longest group first
    "libvirt",
    "zookeeper_server",
    LAST,
    "etcd_server",
    "zookeeper_server+asyncio",
    "driver_failures",
    "drain",
    "programs",
    "redis_server",
    "redis_server+asyncio",
    "zookeeper_cluster",
    "redis_cluster",
    "redis_sentinel",
    "etcd_cluster",
    "simulation",
    "packaging",
    "browser",
    HYPOTHESIS,
    FORKS,
)
LATER_FOLDERS = ("contract",)
"""Tests without a group run next, one by one, and the short tests of these folders last.

The other files are shuffled by a hash, so that tests that wait run beside tests that compute.
"""
_machine_lock = pytest.StashKey[int]()
_started_servers: dict[pytest.FixtureDef[Any], Any] = {}
"""The fixtures of this process's shared servers, each with the request that has started it."""


def names_used_by(item: pytest.Item) -> set[str]:
    """Return a test's fixtures, and the fixture names that its string parameters may stand for."""
    callspec = getattr(item, "callspec", None)
    values = (
        {value for value in callspec.params.values() if isinstance(value, str)}
        if callspec
        else set()
    )
    names = {value.partition("+")[0].replace("-", "_") for value in values}
    if "fault/redis/" in item.nodeid:
        names |= {f"redis_{name}" for name in names}
    return names | {f"{name}_server" for name in names} | set(getattr(item, "fixturenames", ()))


def group_of(item: pytest.Item) -> str:
    """Return the test's group, from the server that it uses, or "" if it may run on any worker."""
    return REAL_TIME if item.get_closest_marker(REAL_TIME) else _usual_group(item)


def _usual_group(item: pytest.Item) -> str:
    if marker := item.get_closest_marker("xdist_group"):
        return str(marker.args[0])
    used = sorted(FIXTURES & names_used_by(item))
    if not used:
        if item.get_closest_marker("forks"):
            return FORKS
        return HYPOTHESIS if is_hypothesis_test(item.function) else ""
    if on_asyncio(item):
        return LAST if "etcd" in used[0] else used[0] + "+asyncio" * used[0].endswith("_server")
    return used[0]


def on_asyncio(item: pytest.Item) -> bool:
    """Return whether the test's id contains "aio" or "asyncio"."""
    return "aio" in item.nodeid.lower().replace("asyncio", "aio")


def is_narrowed(config: pytest.Config) -> bool:
    """Return whether the command line selects files or keywords rather than whole folders."""
    return bool(config.option.keyword) or any(not Path(value).is_dir() for value in config.args)


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of workers. With 0, tests run in this process and can be debugged."""
    if is_narrowed(config) or config.option.capture == "no":
        return 0
    return min(MAX_WORKERS, 3 * len(os.sched_getaffinity(0)))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Assign each test to its group, and sort the tests."""
    position = {group: number for number, group in enumerate(ORDER)}
    alone = "PYTEST_XDIST_WORKER" not in os.environ

    def rank(item: pytest.Item) -> tuple[int, ...]:
        group = group_of(item)
        if alone or group == REAL_TIME:  # in one process, the grpc.aio tests must come last
            return 2, _usual_group(item) == LAST
        if group:
            return 0, position.get(group, len(ORDER))
        return 1, item.path.parent.name in LATER_FOLDERS, zlib.crc32(item.path.name.encode())

    items.sort(key=rank)
    for item in items:
        if item.get_closest_marker("forks"):  # Python 3.12 and later warn of a fork beside threads
            item.add_marker(pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"))
        if (group := group_of(item)) and not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(group))
        elif group == REAL_TIME:  # two workers would wait for each other
            raise pytest.UsageError(f"{item.nodeid} has both marks real_time and xdist_group")


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any], request: Any) -> None:
    if fixturedef.argname in FIXTURES:
        _started_servers[fixturedef] = request


@pytest.hookimpl(trylast=True)  # after the teardown of the test's own fixtures
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the servers after the last test of a group. Only a worker runs the tests by group."""
    if hasattr(item.config, "workerinput") and nextitem and group_of(nextitem) != group_of(item):
        while _started_servers:
            fixturedef, request = _started_servers.popitem()
            fixturedef.finish(request)


def pytest_sessionstart(session: pytest.Session) -> None:
    """In a worker, take a shared lock on the folder that has all workers' temporary files."""
    config = session.config
    if hasattr(config, "workerinput"):
        config.stash[_machine_lock] = os.open(Path(config.option.basetemp).parent, os.O_RDONLY)
        _lock_machine(config, fcntl.LOCK_SH)


def pytest_sessionfinish(session: pytest.Session) -> None:
    _lock_machine(session.config, fcntl.LOCK_UN)


def _lock_machine(config: pytest.Config, operation: int) -> None:
    if _machine_lock in config.stash:
        fcntl.flock(config.stash[_machine_lock], operation)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exclude the collected tests and modules from garbage collection, to make it faster."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.collect()
        gc.freeze()


def pytest_make_parametrize_id(val: object) -> str | None:
    """Shorten long ids, which are copied into each report and each child's environment."""
    return f"{val[:60]!a}..." if isinstance(val, str | bytes) and len(val) > 200 else None


class _ForkGuard:
    """Refuses a fork in a test without the mark `forks`, which could run after `LAST`."""

    allowed = True

    def check(self) -> None:
        if not self.allowed:
            msg = "a test that forks needs the mark `forks`: see xdist_groups.py"
            raise RuntimeError(msg)  # Python reports it as an unraisable exception


_fork_guard = _ForkGuard()
os.register_at_fork(before=_fork_guard.check)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # before the test's timeout starts
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    if item.get_closest_marker(REAL_TIME):
        _lock_machine(item.config, fcntl.LOCK_EX)
    _fork_guard.allowed = item.get_closest_marker("forks") is not None
    try:
        return (yield)
    finally:
        _fork_guard.allowed = True


def next_unit(waiting: Iterable[str], *, used_grpc_aio: bool, alone: bool) -> str | None:
    """Return the next group or test for a worker, or None if none is suitable.

    Args:
        waiting: The groups and single tests that have not been assigned yet.
        used_grpc_aio: Whether the worker has run the group `LAST`.
        alone: Whether this is the only worker; it then runs `LAST` at the end.
    """
    if alone:
        return min(waiting, key=LAST.__eq__, default=None)
    # Only the id of a single test contains "::".
    return next((unit for unit in waiting if not used_grpc_aio or "::" in unit), None)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """Return a scheduler that assigns whole groups to workers in the order of `ORDER`."""
    from xdist.scheduler import LoadGroupScheduling

    class Scheduler(LoadGroupScheduling):
        def __init__(self) -> None:
            super().__init__(config, log)
            self.used_grpc_aio: set[WorkerController] = set()

        def _assign_work_unit(self, node: WorkerController) -> None:
            # xdist scans all assigned units after each test, which takes quadratic time.
            assigned = self.assigned_work.get(node, {})
            for finished in [name for name, tests in assigned.items() if all(tests.values())]:
                del assigned[finished]
            alone = len(self.nodes) == 1
            unit = next_unit(self.workqueue, used_grpc_aio=node in self.used_grpc_aio, alone=alone)
            if unit is None:
                node.shutdown()
                return
            if unit == LAST:
                self.used_grpc_aio.add(node)
            self.workqueue.move_to_end(unit, last=False)
            super()._assign_work_unit(node)

    config.option.loadscopereorder = False
    return Scheduler()
