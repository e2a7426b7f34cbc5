"""``distjob migrate`` on the placements and histories of 0.3.0, on all four stores."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from typing import Any

import pytest

import distjob
from compat.data.stores import STORES
from compat.data.support import HISTORY, OldController, load_recording
from compat.releases import WITH_FEATURES
from compat.test_stored_data import CHANGING, assert_same
from distjob._clients.internal import connections
from distjob.placement.host import Host
from distjob.placement.rules import key_of
from distjob.placement.twins import resolve
from support.cli import invoke
from support.fixtures.stores import settings_of
from support.fleet import GUESTS_PER_HOST, add_guests, vm_of_guest

GUESTS = int(os.environ.get("DISTJOB_TEST_GUESTS", "200"))
KILLED_HALF_WAY = """if True:
    import json, os, signal, sys, distjob
    from distjob._clients.migration import migrate
    from distjob.protocol import ranges

    def commit_value(*args, commit=ranges.commit_value, commits=iter(range(int(sys.argv[2])))):
        if next(commits, None) is None:
            os.kill(os.getpid(), signal.SIGKILL)
        return commit(*args)

    ranges.commit_value = commit_value
    migrate(distjob.connect(json.loads(sys.argv[1])))
"""


@pytest.fixture(params=STORES)
def store(request) -> str:
    return request.param


@pytest.fixture
def settings(store, request, quick_folder, fresh_namespace) -> dict[str, Any]:
    return settings_of(store, request, quick_folder, fresh_namespace) | {"history": HISTORY}


@pytest.fixture
def recorded(settings, tmp_path) -> dict[str, Any]:
    return load_recording("0.3.0", settings, tmp_path / "guard.db", "features")


@pytest.fixture
def command(settings, tmp_path):
    config = tmp_path / "distjob.yaml"
    config.write_text(json.dumps(settings))
    return lambda *words: invoke(*words, "--config", config)


def test_recorded_placements_and_histories_are_moved_whole(settings, recorded, command) -> None:
    assert "then run 'distjob migrate'" in command("doctor").stdout
    dry_run, result = command("migrate", "--dry-run"), command("migrate")
    count = dry_run.stdout.partition("would migrate ")[2].split()[0]
    for output in (dry_run.stderr, result.stderr.partition("moved 0 of")[0]):
        assert "DISTJOB_HOOK_NO_STORE=allow" in output
    assert f"migrated {count} placements and histories" in result.stdout
    assert f"moved {count} of {count} " in result.stderr
    for options in ((), ("--dry-run",)):
        again = command("migrate", *options)
        assert "nothing to migrate" in again.stdout
        assert "DISTJOB_HOOK_NO_STORE" not in again.stderr
    assert "distjob migrate" not in command("doctor").stdout

    with distjob.connect(settings) as client:
        assert_same(recorded["placements"], client.placements(), CHANGING)
        assert_same(recorded["history"], client.history("past"), frozenset({"enabled", "until"}))
        assert [one.vm for one in client.placements(host="host-b")] == ["duplicated", "migrating"]
        assert [vm.vm for vm in client.orphans()] == ["detached", "orphan"]
        with pytest.raises(distjob.WrongHost):
            Host(client, "host-b").start("active", "web-1")


def write_reserved(client, vm, value):
    """Replace the value under the reserved name of a placement, and return the former one."""
    store, key = connections(client)[0].store, key_of(vm).stored
    old, session = store.read(key), store.open_session(60, "test")
    store.commit(key, old.version, value, session, ())
    store.close_session(session)
    return old.value


@pytest.mark.usefixtures("recorded")
def test_corrupt_placement_stays_listed_and_stops_the_migration(settings, command) -> None:
    with distjob.connect(settings) as client:
        write_reserved(client, "active", b"garbage")
        result = command("migrate")
        assert (result.exit_code, "VM 'active'" in result.stderr) == (65, True)
        assert [one.vm for one in client.placements(host="host-a") if one.unreadable] == ["active"]
        with pytest.raises(distjob.RecordError, match="corrupt"):
            Host(client, "host-b").start("active", "web-1")
        write_reserved(client, "active", None)
        assert command("migrate").exit_code == 0


@pytest.mark.usefixtures("recorded")
def test_value_left_in_a_migrated_namespace_is_moved_but_replaces_none(settings, command) -> None:
    with distjob.connect(settings) as client:
        value = write_reserved(client, "active", None)
        assert command("migrate").exit_code == 0
        for vm in ("active", "migrating"):
            write_reserved(client, vm, value)
        assert "migrated 2 placements" in command("migrate").stdout
        assert "active" in [one.vm for one in client.placements(host="host-a")]
        assert client.placement("migrating").hosts == ("host-a", "host-b")


@pytest.mark.third_tier
@pytest.mark.timeout(300 + GUESTS // 5)
@pytest.mark.usefixtures("recorded")
def test_migration_killed_half_way_is_finished_by_the_next(settings, command) -> None:
    def contents() -> list[Any]:
        placements = [(one.vm, one.name, one.claims) for one in reader.placements()]
        return [placements, *(reader.history(vm).entries for vm, *_ in placements)]

    for first in range(0, GUESTS, 500):  # a client's buffer for the history is limited
        with distjob.connect(settings) as client:
            add_guests(client, range(first, min(first + 500, GUESTS)))
    with distjob.connect(settings) as reader, reader.begin("busy", "modify") as lease:
        before = contents()
        assert sum(map(bool, before[1:])) == GUESTS
        # Each of a guest's two values takes three commits.
        killed = [sys.executable, "-c", KILLED_HALF_WAY, json.dumps(settings), str(3 * GUESTS)]
        assert subprocess.run(killed, check=False).returncode == -signal.SIGKILL
        assert "a migration is unfinished" in command("doctor").stdout
        assert contents() == before

        result = command("migrate")
        left = int(result.stdout.partition("migrated ")[2].split()[0])
        assert GUESTS / 2 < left < 1.5 * GUESTS
        assert contents() == before
        assert len(reader.placements(host="host-1")) == GUESTS_PER_HOST
        assert resolve(reader, "web-7", pytest.fail) == vm_of_guest(7)
        lease.check(ask=True)


@pytest.mark.third_tier
@pytest.mark.parametrize("store", ["sqlite"])
def test_release_0_3_0_prevents_the_migration_of_a_file_and_is_then_locked_out(
    settings, command, start, tmp_path
) -> None:
    release, root = WITH_FEATURES[0], tmp_path / "release"
    if not release.is_in_clone():
        pytest.skip("needs the git history")
    root.mkdir()
    release.check_out(root)
    other_namespace = settings | {"namespace": "other"}
    working, waiting, late = (
        OldController(start, root, one, tmp_path / "guard.db")
        for one in (other_namespace, settings, settings)
    )
    assert (working.call("connect"), waiting.call("open_store")) == (None, None)
    with distjob.connect(other_namespace) as client:
        Host(client, "a").start("vm", "web-1")
    for options in ((), ("--dry-run",)):
        result = command("migrate", *options)
        assert (result.exit_code, "old-controller" in result.stderr) == (75, True)
    assert working.call("try_begin vm") is True

    working.process.stdin.close()
    working.process.wait()
    assert command("migrate").exit_code == 0
    assert "upgrade this controller" in waiting.call("open_session")["error"]
    assert late.call("connect")["error"].startswith("ConfigError")
    with distjob.connect(other_namespace) as client:  # not migrated, and still whole
        assert client.placement("vm").hosts == ("a",)
