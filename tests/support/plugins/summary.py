"""End the report with the servers and with what was not tested. ``-rs`` lists all skipped tests."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Generator

import pytest

from support.servers.plan import CHOSEN

DOES_NOT_APPLY = re.compile(r"(the|this|only a) (store|backend)\b|`\w+` has no test:")
"""With these reasons, the store contract skips a test on every machine."""


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> Generator[None]:
    yield
    plans = [plan for _, plan in sorted(CHOSEN.items())]
    if servers := [plan for plan in plans if plan.origin]:
        terminalreporter.write_sep("=", "servers")
        for plan in servers:
            terminalreporter.line(str(plan))

    skipped = terminalreporter.stats.get("skipped", ())
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    missing = {str(plan): plan.remedy for plan in plans if not plan.origin}
    if reasons or missing:
        terminalreporter.write_sep("=", "skipped")
    if count := sum(reasons[reason] for reason in filter(DOES_NOT_APPLY.match, reasons)):
        terminalreporter.line(f"as expected: checks that do not apply to a store ({_tests(count)})")
    for reason, count in sorted(reasons.items()):
        if reason not in missing and not DOES_NOT_APPLY.match(reason):
            text = reason.removeprefix("NOT TESTED: ")
            terminalreporter.line(f"NOT TESTED: {text} ({_tests(count)})", yellow=True)
    for reason, remedy in missing.items():
        terminalreporter.line(f"NOT TESTED: {reason}. To fix this, run: {remedy}", red=True)


def _tests(count: int) -> str:
    return "1 test" if count == 1 else f"{count} tests"
