"""The measures with a delayed link and disk work. `make latency` runs them at their full size."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from distjob.bench.comparison import MeasurementFailed
from distjob.bench.fairness import Grant
from support.latency import disk, link
from support.latency.measures import hand_over_metrics
from support.latency.run import main
from support.latency.servers import Delay
from support.overload.measures import NAMES
from support.overload.servers import settings_for
from support.servers.plan import skip_missing


def require(program: str, packages: str) -> None:
    if shutil.which(program) is None:
        skip_missing(f"no {program}; run: sudo apt-get install {packages}")


@pytest.mark.timeout(600)  # The first run compiles etcd's client.
@pytest.mark.parametrize("kind", NAMES)
def test_saved_results_are_plotted_beside_another_lock(kind, tmp_path):
    require("strace", "strace")
    if kind == "etcd":
        require("go", "golang-go golang-etcd-server-dev")
    common = ["--store", kind, "--results", str(tmp_path)]
    plot = ["plot", *common, "--output", str(tmp_path / "plot.svg")]
    main(["locks", *common, "--quick", "--rounds", "1"])
    with pytest.raises(SystemExit, match="is from a trial"):
        main(plot)
    main([*plot, "--quick"])
    figures = ET.parse(tmp_path / "plot.svg").findtext("{*}desc")
    for measure in "pair", "hand-over":
        assert f"{measure}, distjob:" in figures
        assert figures.count(f"{measure},") >= 2


def test_evacuation_is_compared_with_the_central_scheduler(capsys):
    require("strace", "strace")
    main(["evacuation", "--store", "redis", "--plan", "large", "--quick"])
    assert re.search(r"% of central.*\| distjob \| \d", capsys.readouterr().out, re.DOTALL)


def run_permits_and_guard(*arguments):
    script = Path(__file__).parents[1] / "scripts" / "permits_and_guard.py"
    command = [sys.executable, script, *arguments, "--rounds", "1"]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def test_permit_is_compared_with_the_semaphore(zookeeper_server, fresh_namespace, tmp_path):
    settings = settings_for("zookeeper", [zookeeper_server.hosts], fresh_namespace)
    (file := tmp_path / "distjob.yaml").write_text(json.dumps(settings))
    output = run_permits_and_guard("permits", file, "--holders", "2")
    assert re.search(r"2 holders, permit: .* ms; .* / baseline", output)


def test_guard_is_compared_with_a_plain_write():
    output = run_permits_and_guard("guard", "/var/tmp")  # a guard refuses tmpfs
    assert re.search(r"admit a new fence: .* / baseline.* blocks per second", output, re.DOTALL)


@pytest.mark.parametrize("probe", [link.time_round_trips, disk.time_syncs])
def test_each_operation_takes_at_least_its_delay(probe):
    require("strace", "strace")
    assert min(probe(0.02, 5)) >= 0.02


def test_hand_overs_at_both_ends_of_a_round_do_not_count():
    grants = [Grant(start, 0, start + 1, 0) for start in (0, 1, 4, 5)]
    assert hand_over_metrics(grants, margin=1) == {"p50 ms": 2000, "mean ms": 2000}


def test_calibration_subtracts_the_overhead():
    delay = Delay("sync", 0.002, lambda setting, count: [setting + 0.0005] * count)
    assert delay.check(strict=True).startswith("sync 2.00 ms")


def test_delay_without_effect_fails_the_check():
    delay = Delay("sync", 0.002, lambda _, count: [0.0] * count)
    with pytest.raises(MeasurementFailed, match=r"sync 0\.00 ms .* not 2 ms"):
        delay.check(strict=True)
