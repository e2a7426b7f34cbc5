"""Run the lock tests that ship with tooz against one coordinator URL.

    TOOZ_TEST_URL=distjob+redis://localhost python tests/scripts/run_tooz_suite.py

Prints the passed, skipped and failed tests as JSON, with reasons. This is a separate program
because some of tooz's tests start processes that import the test module again.
"""

from __future__ import annotations

import json
import sys
import unittest
from typing import Any

OTHER_FEATURES = ("started", "stop_first", "connection_error", "heartbeat")
"""Parts of the names of the tests of supported coordinator features other than locks."""


def main() -> None:
    from tooz.tests import test_coordination

    loader = unittest.TestLoader()
    names = [
        name
        for name in loader.getTestCaseNames(test_coordination.TestAPI)
        if "lock" in name or any(word in name for word in OTHER_FEATURES)
    ]
    suite = unittest.TestSuite(test_coordination.TestAPI(name) for name in names)
    result = unittest.TestResult()
    suite.run(result)

    def reasons_by_name(pairs: Any) -> dict[str, str]:
        return {test.id().rpartition(".")[2]: str(reason).strip() for test, reason in pairs}

    skipped, failed = (
        reasons_by_name(result.skipped),
        reasons_by_name([*result.errors, *result.failures]),
    )
    passed = [name for name in names if name not in skipped and name not in failed]
    report = {"passed": passed, "skipped": skipped, "failed": failed}
    sys.stdout.write(json.dumps(report))


if __name__ == "__main__":
    main()
