"""End the report with the servers and with what was not tested. ``-rs`` lists all skipped tests."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Generator

import pytest

from support.servers.plan import CHOSEN

DOES_NOT_APPLY = re.compile(
    r"(the|this|only a) (store|backend)\b"  # a guarantee that the store does not claim
    r"|`\w+` has no test:"  # a field of Guarantees that only informs
    r"|[a-z]+: (?!NOT TESTED)"  # a fault that the store cannot have, from Harness.cannot
)
"""With these reasons, the store contract skips a test on every machine."""


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> Generator[None]:
    yield
    plans = [plan for _, plan in sorted(CHOSEN.items())]
    if servers := [plan for plan in plans if plan.origin]:
        terminalreporter.write_sep("=", "servers")
        for plan in servers:
            terminalreporter.line(str(plan))

    inapplicable, reasons = 0, Counter[str]()
    for report in terminalreporter.stats.get("skipped", ()):
        file, _, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if "distjob/testing/contract/" in file and DOES_NOT_APPLY.match(reason):
            inapplicable += 1
        else:
            reasons[reason] += 1
    missing = {str(plan): plan.remedy for plan in plans if not plan.origin}
    if inapplicable or reasons or missing:
        terminalreporter.write_sep("=", "skipped")
    if inapplicable:
        terminalreporter.line(f"not applicable to their store: {_tests(inapplicable)}")
    for reason, count in sorted(reasons.items()):
        if reason not in missing:
            text = reason.replace("NOT TESTED: ", "")
            terminalreporter.line(f"NOT TESTED: {text} ({_tests(count)})", yellow=True)
    for reason, remedy in missing.items():
        terminalreporter.line(f"NOT TESTED: {reason}. To fix this, run: {remedy}", red=True)


def _tests(count: int) -> str:
    return "1 test" if count == 1 else f"{count} tests"
