"""Record the outcome and duration of each test, and find the tests that have run nowhere.

With ``DISTJOB_TEST_RESULTS=FILE``, a run appends one line for each test case: its seconds, its
outcome and its id, separated by tabs. ``--check-results FILE`` runs no test. It fails if a selected
case is missing from the file, or if every case of a test function was skipped.

``.ci/run`` begins the file with the line ``# commit ...``, and compares those lines itself.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from pathlib import Path

import pytest

REPORT = "test_guarantee_without_a_test_is_reported"
"""This test of the store contract always skips, in order to print its reason."""


class Recorder:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._phases: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._phases[report.nodeid].append(report)
        if report.when == "teardown":
            phases = self._phases.pop(report.nodeid)
            seconds = sum(phase.duration for phase in phases)
            outcome = next((p.outcome for p in phases if p.failed or p.skipped), "passed")
            with self._file.open("a") as file:
                file.write(f"{seconds:.2f}\t{outcome}\t{report.nodeid}\n")


def normalized(nodeid: str) -> str:
    """Collapse backslashes: pytest escapes an inherited test's id again after the first class."""
    return re.sub(r"\\+", r"\\", nodeid)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--check-results", metavar="FILE", help="list the tests that ran nowhere")


def pytest_configure(config: pytest.Config) -> None:
    # Neither xdist's workers nor a pytest that a test starts may inherit the variable.
    if file := os.environ.pop("DISTJOB_TEST_RESULTS", ""):
        config.pluginmanager.register(Recorder(Path(file).absolute()))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_finish(session: pytest.Session) -> None:
    if not (file := session.config.getoption("check_results")) or session.testsfailed:
        return
    lines = Path(file).read_text().splitlines()
    rows = [normalized(line).split("\t", 2) for line in lines if not line.startswith("#")]
    selected = {nodeid for _, _, nodeid in rows}
    ran = {nodeid for _, outcome, nodeid in rows if outcome != "skipped" or REPORT in nodeid}
    cases = [(normalized(item.nodeid), item.function) for item in session.items]
    functions = {function for nodeid, function in cases if nodeid in ran}
    missing = [
        f"{'always skipped' if nodeid in selected else 'never selected'}: {nodeid}"
        for nodeid, function in cases
        if nodeid not in selected or function not in functions
    ]
    skipped_files = session.config.pluginmanager.get_plugin("terminalreporter").stats.get("skipped")
    missing += [f"skipped at import: {report.nodeid}" for report in skipped_files or ()]
    summary = f"{len(missing)} of {len(session.items)} tests ran nowhere"
    pytest.exit("\n".join([summary, *missing]), returncode=int(bool(missing)))
