"""Only the system's hook and agent wait for the store after a boot, and only for some minutes."""

from __future__ import annotations

import os

import pytest

from distjob._util import clock
from distjob.hypervisor import boot
from distjob.hypervisor.settings import HostSettings

INSTALLED = "/etc/libvirt/hooks/qemu.d/../distjob.conf"


@pytest.mark.parametrize(
    ("user", "file", "uptime", "autostart", "waits"),
    [
        pytest.param(0, INSTALLED, 3600, 10, True, id="slow boot"),
        pytest.param(0, INSTALLED, 20, 3600, True, id="clock set forward"),
        pytest.param(0, INSTALLED, 310, -3600, False, id="clock set back"),
        pytest.param(0, INSTALLED, 320, 310, False, id="too late"),
        pytest.param(1000, INSTALLED, 20, 10, False, id="session daemon"),
        pytest.param(0, "/srv/distjob.conf", 20, 10, False, id="private hook"),
    ],
)
def test_start_waits_only_after_a_boot(tmp_path, user, file, uptime, autostart, waits):
    os.utime(tmp_path, (0, clock.wall() - autostart))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: user)
        patch.setattr(boot, "_AUTOSTARTED", tmp_path)
        patch.setattr(boot, "_uptime", lambda: uptime)
        patch.setattr(boot, "_is_shutting_down", lambda: False)
        patch.setattr(boot, "_log_once", lambda: None)
        assert boot.keeps_waiting(HostSettings({"settings": file})) == waits
