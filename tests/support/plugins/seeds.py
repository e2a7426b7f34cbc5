"""Give Hypothesis the same examples in each run, so that a change fails only by its own fault.

The nightly run looks for new examples with ``DISTJOB_TEST_SEED``, which also repeats its failures.
"""

from __future__ import annotations

import os

import hypothesis
import pytest


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its option
def pytest_configure(config: pytest.Config) -> None:
    if config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = os.environ.get("DISTJOB_TEST_SEED") or "0"
    hypothesis.settings.register_profile(
        "distjob",
        derandomize=False,  # it is the default in CI, and would override the seed
        deadline=None,  # a slow example only shows that the machine is busy
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("distjob")


def pytest_report_header(config: pytest.Config) -> str:
    return f"seed of Hypothesis: {config.option.hypothesis_seed}"
