"""Every option ``--wait`` accepts ``inf``, as the API and the settings do."""

import math

import pytest

from distjob.cli.app import cli
from support.cli import commands, invoke, process


def test_every_wait_option_accepts_inf():
    options = [p for c in commands(cli).values() for p in c.params if "--wait" in p.opts]
    assert {option.type.convert("inf", option, None) for option in options} == {math.inf}


@pytest.mark.second_tier
@pytest.mark.parametrize("options", ["vm --job modify", "vm --async backup", "--limit pool=1"])
def test_run_works_without_a_time_limit(config, options):
    words = "run", "--config", config, *options.split(), "--wait", "inf"
    assert process(*words, "--", "true").returncode == 0


def test_hold_and_guard_work_without_a_time_limit(config, client, tmp_path):
    with client.begin("vm", "modify") as lease:
        admit = "guard", "admit", tmp_path / "marks.db", "--vm", "vm", "--fence", lease.fence
        assert invoke(*admit, "--volatile", "--wait", "inf").exit_code == 0
    assert invoke("hold", "--config", config, "vm", "--reason", "x", "--wait", "inf").exit_code == 0
