"""Run the crontab of docs/howto/other-systems.md on three hosts.

The hosts share one folder and one store. test_interrupted_recipes.py interrupts the line at each
point of a single host.
"""

from __future__ import annotations

import pytest

from support.recipes.program import replaced
from support.recipes.scene import TIMEOUT, new_scene
from support.recipes.scripts import Crontab
from support.wait import until

HOSTS = range(3)
STARTED, FINISHED = "before the first step", "after the last step"


@pytest.fixture
def cron(tmp_path, request):
    with new_scene(tmp_path / "scene", request) as scene:
        scene.write("bin/date", '#!/bin/sh\n[ "$*" = -I ] && echo "$DAY"\n')
        scene.variables["DAY"] = "2027-01-04"
        yield Crontab(scene)


def times(cron, point):
    log = cron.scene.folder / "points.log"
    return log.read_text().splitlines().count(point) if log.exists() else 0


def output_of(process):
    return process.output.partition("\n")[2]


def start_during_a_backup(cron):
    """Return the first host, which stands in the middle of its backup, and two waiting hosts."""
    cron.scene.variables["STOP_AT"] = "between the steps"
    first = cron.start()
    assert cron.scene.await_point(first)
    others = [cron.start(), cron.start()]
    until(lambda: len(cron.scene.jobs.resource("nightly").waiters) == 2, TIMEOUT)
    return first, others


def test_job_alone_lets_each_late_host_run_the_command(cron):
    for _ in HOSTS:
        cron.scene.run("distjob run vm-42 --async backup --wait 0 -- copy-disks.sh vm-42")

    assert times(cron, FINISHED) == 3


def test_hosts_that_start_one_after_another_make_one_backup_each_day(cron):
    for backups, day in enumerate(["2027-01-04", "2027-01-05"], 1):
        cron.scene.variables["DAY"] = day

        assert [cron.scene.run(cron.line) for _ in HOSTS] == [""] * 3
        assert times(cron, STARTED) == times(cron, FINISHED) == backups


def test_hosts_that_wait_for_a_backup_do_not_repeat_it(cron):
    first, others = start_during_a_backup(cron)
    cron.scene.go_on()

    assert [(host.wait(), output_of(host)) for host in (first, *others)] == [(0, "")] * 3
    assert times(cron, STARTED) == times(cron, FINISHED) == 1


def test_one_other_host_repeats_a_failed_backup(cron):
    first, others = start_during_a_backup(cron)
    cron.scene.go_on(fail=True)

    assert [host.wait() for host in (first, *others)] == [1, 0, 0]
    assert (times(cron, STARTED), times(cron, FINISHED)) == (2, 1)


def test_other_hosts_fail_if_a_host_dies_in_the_backup(cron):
    config = cron.scene.config
    config.write_text(replaced(config.read_text(), '"history"', '"job": {"wait": 0}, "history"'))
    first, others = start_during_a_backup(cron)
    first.kill_all()
    cron.scene.expire_sessions_of(first)
    cron.scene.jobs.sweep()  # the waiters would look again only after the test's long TTL

    assert [host.wait() for host in others] == [75, 75]
    assert times(cron, STARTED) == 1
    assert cron.is_locked()


def test_host_without_the_shared_folder_makes_no_backup(cron):
    cron.shared.rmdir()

    assert cron.start().wait() != 0
    assert times(cron, STARTED) == 0
