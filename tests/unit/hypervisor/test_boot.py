"""``allow`` does not apply to the system's hook and agent in the first minutes after a boot."""

from __future__ import annotations

import os

import pytest

from distjob._util import clock
from distjob.hypervisor import boot
from distjob.hypervisor.settings import HostSettings

INSTALLED = "/etc/libvirt/hooks/qemu.d/../distjob.conf"


@pytest.mark.parametrize(
    ("user", "file", "uptime", "autostart", "refuses"),
    [
        pytest.param(0, INSTALLED, 3600, 10, True, id="slow boot"),
        pytest.param(0, INSTALLED, 20, 3600, True, id="clock set forward"),
        pytest.param(0, INSTALLED, 310, -3600, False, id="clock set back"),
        pytest.param(0, INSTALLED, 320, 310, False, id="too late"),
        pytest.param(1000, INSTALLED, 20, 10, False, id="session daemon"),
        pytest.param(0, "/srv/distjob.conf", 20, 10, False, id="private hook"),
    ],
)
def test_allow_refuses_only_after_a_boot(tmp_path, user, file, uptime, autostart, refuses):
    os.utime(tmp_path, (0, clock.wall() - autostart))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: user)
        patch.setattr(boot, "_AUTOSTARTED", tmp_path)
        patch.setattr(boot, "_uptime", lambda: uptime)
        settings = HostSettings({"settings": file, "DISTJOB_HOOK_NO_STORE": "allow"})
        assert boot.may_start_unchecked(settings) != refuses
