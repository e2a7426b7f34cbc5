"""Run `distjob demo` in a subprocess, and check its output and its cleanup."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from distjob._util import clock
from distjob.sync.client import connect
from support.plugins.processes import started

DEMO = (sys.executable, "-c", "from distjob.cli import main; main()", "demo")


def environment(folder: Path) -> dict[str, str]:
    return {**os.environ, "TMPDIR": str(folder)}


def assert_nothing_left(folder: Path, before: set[str]) -> None:
    assert {entry.name for entry in folder.iterdir()} == before
    for process in Path("/proc").iterdir():
        if process.name.isdigit():
            try:
                arguments = (process / "cmdline").read_bytes()
            except OSError:
                continue
            assert str(folder).encode() not in arguments, "a controller of the demo still runs"


def test_demo_prints_all_scenarios_and_passes_its_checks(tmp_path: Path) -> None:
    begun = clock.monotonic()
    result = subprocess.run(
        DEMO, capture_output=True, text=True, env=environment(tmp_path), timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    assert clock.monotonic() - begun < 40
    for pattern in (
        r"ctl-b +requests modify, waits for ctl-a's modify",
        r"ctl-a was killed",
        r"ctl-c was frozen",
        r"ctl-c +is refused: StaleToken: token \d+",
        r"ctl-c +sees that its lease, token \d+, is lost",
        r"ctl-a +holds async migration out, token \d+",
        r"ctl-b +holds query, token \d+",
        r"ctl-b +is refused: JobTimeout: cannot acquire state change lock \(held by monitor=",
        r"ctl-a +holds nested step of migration out, token \d+",
        r"ctl-a +now allows query, modify",
        r"ok +the demo left nothing in the store",
    ):
        assert re.search(pattern, result.stdout), pattern
    assert "FAILED" not in result.stdout
    assert "\x1b" not in result.stdout, "colours are for terminals"
    # One line for each check that the demo makes.
    assert len(re.findall(r"^ok ", result.stdout, re.MULTILINE)) == 13
    assert_nothing_left(tmp_path, set())


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_leaves_nothing(tmp_path: Path, number: signal.Signals) -> None:
    config = tmp_path / "distjob.yaml"
    config.write_text(f"sqlite: {{path: {tmp_path / 'jobs.db'}}}\n")
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    with started(
        [*DEMO, "--config", str(config)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(temporary),
    ) as demo:
        assert demo.stdout is not None
        line = demo.stdout.readline()
        while line and "was killed" not in line:
            line = demo.stdout.readline()
        assert line, "the demo ended early"
        demo.send_signal(number)
        _, err = demo.communicate(timeout=30)
    assert demo.returncode == 128 + number
    assert "Traceback" not in err
    assert_nothing_left(temporary, set())
    with connect(config) as client:
        assert client.list() == []


def test_demo_with_invalid_settings_exits_with_78(tmp_path: Path) -> None:
    config = tmp_path / "distjob.yaml"
    config.write_text("nonsense: 1\n")
    result = subprocess.run(
        [*DEMO, "--config", str(config)], capture_output=True, text=True, check=False
    )
    # 78 is EX_CONFIG.
    assert (result.returncode, result.stdout) == (78, "")
    assert result.stderr.count("\n") == 1
