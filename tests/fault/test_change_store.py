"""Guards keep working after a change of the store, because `distjob init` raises the tokens."""

import itertools
import json
from contextlib import closing

import pytest

import distjob
from distjob import worker
from distjob._util import clock
from distjob.backend.runtime import run_sync
from distjob.config import load, open_backend
from distjob.fencing import Guard
from distjob.placement.host import Host
from distjob.store import ABSENT, Gone
from distjob_etcd.store_connection import check_same_cluster
from support.cli import invoke
from support.fixtures.stores import settings_of
from support.production import blocks_of, shell
from support.workers import Worker, nothing

PAGE = "reference/maintenance.md"
VM = "vm-42"
counting_stores = pytest.mark.parametrize("kind", ["etcd", "zookeeper"])


@pytest.fixture
def configure(request, tmp_path, fresh_namespace):
    """Provide a function that writes the settings of a store, and creates its namespace."""

    def configure(kind, folder="new"):
        file = tmp_path / folder / "distjob.yaml"
        file.parent.mkdir()
        settings = settings_of(kind, request, tmp_path, fresh_namespace)
        file.write_text(json.dumps(settings | {"history": True}))
        distjob.connect(file).close()
        return file

    return configure


@pytest.fixture
def guard(tmp_path):
    with Guard(tmp_path / "marks.db", volatile=True) as guard:
        yield guard


def change(config, guard):
    with distjob.connect(config) as jobs, jobs.begin(VM, "modify") as lease:
        guard.admit(VM, lease.fence)
        return lease.fence


def init(config):
    result = invoke("init", "--config", config)
    assert result.exit_code == 0, result.output
    return result.stderr


def move(folder):
    """Run the manual's commands, and return the last line of their output."""
    return shell("".join(blocks_of(PAGE, "Changing the store")), folder).stdout.splitlines()[-1]


@pytest.mark.parametrize(
    ("source", "target"), list(itertools.permutations(["redis", "etcd", "zookeeper"], 2))
)
def test_guard_admits_only_the_new_holder_after_the_move(
    source, target, configure, guard, tmp_path
):
    new, old = configure(target), configure(source, "old")
    stale = change(old, guard)
    assert move(tmp_path) == "ok"
    change(new, guard)
    with pytest.raises(distjob.StaleToken):
        guard.admit(VM, stale)


def test_move_reports_tokens_that_an_election_has_advanced(
    zookeeper_cluster, configure, guard, tmp_path
):
    new, old = configure("etcd"), configure("zookeeper-cluster", "old")
    leader = zookeeper_cluster.leader()
    leader.kill()
    zookeeper_cluster.heal()
    change(old, guard)
    assert move(tmp_path).endswith(" s behind")
    with pytest.raises(distjob.StaleToken, match="distjob guard forget"):
        change(new, guard)
    [forget] = blocks_of(PAGE, "If the new tokens are behind")
    shell(f"{forget.rstrip()} --volatile", tmp_path)  # the folder may be on tmpfs
    change(new, guard)


def test_remedy_in_the_error_works_and_keeps_all_data(configure, guard):
    new, old = configure("etcd"), configure("redis", "old")
    with distjob.connect(new) as jobs:
        ticket = worker.accept(jobs, "accepted", "backup")
        Host(jobs, "host-a").start("claimed", "web")
    change(old, guard)
    with pytest.raises(distjob.StaleToken, match=r"store was changed.*'distjob init'"):
        change(new, guard)

    assert "not behind" in init(new)

    change(new, guard)
    with distjob.connect(new) as jobs, Worker("blocking", new, {"backup": nothing}):
        assert worker.outcome(jobs, "accepted", ticket, wait=60).state == "done"
        assert [placement.vm for placement in jobs.placements()] == ["claimed"]


@counting_stores
@pytest.mark.second_tier
def test_init_leaves_the_tokens_while_a_client_has_a_session(kind, configure):
    config = configure(kind)
    with distjob.connect(config) as jobs, jobs.begin(VM, "modify") as lease:
        assert "not raised, because clients have sessions" in init(config)
        with closing(open_backend(load(config))) as store:
            assert store.read(VM).version == lease.token


@counting_stores
@pytest.mark.second_tier
def test_init_with_a_slow_clock_does_not_lower_the_tokens(kind, configure, guard, monkeypatch):
    config = configure(kind)
    before = change(config, guard)
    for module in "distjob_etcd.store_connection", "distjob_zookeeper.restore":
        monkeypatch.setattr(f"{module}.wall", lambda: clock.wall() - 3600)
    init(config)
    assert change(config, guard).token > before.token


@counting_stores
@pytest.mark.parametrize("reads_first", [False, True])
@pytest.mark.second_tier
def test_client_that_returns_uses_the_raised_tokens(kind, reads_first, configure):
    config = configure(kind)
    with closing(open_backend(load(config))) as store:
        expired = store.open_session(10, "returning")
        store.close_session(expired)
        assert "not behind" in init(config)
        with distjob.connect(config) as jobs, jobs.begin(VM, "modify") as lease:
            assert isinstance(store.commit("other", ABSENT, b"x", expired, ()), Gone)
            if reads_first:
                assert store.read(VM).version == lease.token
            session = store.open_session(10, "returning")
            assert store.commit("other", ABSENT, b"x", session, ()).version > lease.token


@counting_stores
@pytest.mark.second_tier
def test_first_listing_after_init_has_the_raised_versions(kind, configure):
    config = configure(kind)
    with closing(open_backend(load(config))) as reader:
        init(config)
        with closing(open_backend(load(config))) as writer:
            written = writer.commit_range("tests", VM, ABSENT, b"x", writer.open_session(10, "a"))
        [(_, stored)] = reader.list_range("tests", "", 10).entries
        assert stored.version == written.version


def test_init_during_a_connect_is_not_taken_for_a_second_cluster(etcd_cluster, configure):
    config = configure("etcd-cluster")
    with closing(open_backend(load(config))) as store:
        connection = store.operations.connection
        cluster, layout = connection.cluster, connection.layout
        base = layout.base
        init(config)
        run_sync(check_same_cluster(cluster, layout, cluster.deadline()))
        assert layout.base > base


def test_sqlite_backup_restores_the_jobs_and_keeps_tokens_rising(tmp_path, guard):
    page, config = "reference/stores/sqlite.md", {"sqlite": {"path": str(tmp_path / "jobs.db")}}
    with distjob.connect(config) as jobs:
        worker.accept(jobs, "kept", "backup")
        shell(*blocks_of(page, "Back up"), tmp_path)
        worker.accept(jobs, "lost", "backup")
    before = change(config, guard)
    shell(*blocks_of(page, "Restore"), tmp_path)
    assert change(config, guard).token > before.token
    with distjob.connect(config) as jobs:
        assert [status.vm for status in jobs.list()] == ["kept"]
