"""Deadlines count the time in which the host is suspended, on every build of Python."""

import runpy
import time

import pytest

from distjob._util import clock
from distjob.cli.run import watchdog


@pytest.mark.parametrize(("module", "function"), [(clock, "monotonic"), (watchdog, "now")])
def test_boot_clock_is_used_although_python_lacks_its_name(monkeypatch, module, function):
    boot_clock = getattr(time, "CLOCK_BOOTTIME", 7)
    with monkeypatch.context() as patch:
        patch.delattr(time, "CLOCK_BOOTTIME", raising=False)
        patch.setattr(time, "clock_gettime", lambda clock_id: clock_id)
        assert runpy.run_path(module.__file__)[function]() == boot_clock
