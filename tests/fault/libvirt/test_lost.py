"""The job monitor stops waiting when the connection to libvirt's daemon is lost."""

from __future__ import annotations

import threading
from importlib import import_module

import pytest

from support.servers import Libvirtd, require_libvirt

pytestmark = pytest.mark.xdist_group("libvirt")


@pytest.mark.second_tier
def test_has_ended_raises_when_the_daemon_has_stopped(libvirtd: Libvirtd) -> None:
    raw = require_libvirt().open(libvirtd.uri("test")).lookupByName("test")
    held = import_module("distjob.libvirt._calls.plan").Held()
    monitor = import_module("distjob.libvirt._long.job_monitor").JobMonitor(
        raw, threading.Event(), held, held.check
    )
    assert monitor.has_ended()  # The test driver has no long jobs.
    libvirtd.stop()
    with pytest.raises(require_libvirt().libvirtError):
        monitor.has_ended()
