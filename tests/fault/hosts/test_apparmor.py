"""A machine that enforces Debian's AppArmor profiles, and has a firmware and a network card."""

from __future__ import annotations

import pytest

from distjob.hypervisor.files import LAUNCHER
from support.stock.host import SETUP, SYNC, until
from support.stock.machine import Machine
from support.stock.network import Network

pytestmark = pytest.mark.xdist_group("machine")


def machines(host: Machine) -> dict[str, str]:
    """Return the fingerprint in each guest's claim."""
    return {one["name"]: claim["machine"] for one in host.placements() for claim in one["claims"]}


def test_confined_host_is_the_same_machine_after_a_power_cut(network: Network, boot) -> None:
    host = Machine(network, "apparmor")
    host.define("by-sync", "by-hook")
    host.run(f"virsh start by-sync; {SETUP} --lock-driver; systemctl restart libvirtd")
    host.run("virsh autostart by-hook; virsh start by-hook")
    assert host.running() == {"by-sync", "by-hook"}
    before = machines(host)
    assert before["by-sync"] == before["by-hook"]
    assert {part.split(":")[0] for part in before["by-hook"].split(",")} == {"os", "board", "nic"}

    host.cut_power()
    host.power_on()
    host.await_boot()
    until(lambda: host.running() == {"by-hook"})
    host.run(SYNC)
    assert machines(host) == {"by-hook": before["by-hook"]}
    assert host.run("cat /proc/$(pgrep -ox libvirtd)/attr/current") == "libvirtd (enforce)"

    # A remote sync recognises the machine by its board.
    host.run("systemctl stop 'distjob-libvirt-sync.*'")
    network.stop_store()
    host.run("virsh destroy by-hook")
    network.start_store()
    with host.listening() as uri:
        assert "released 'by-hook'" in host.run(
            f"distjob libvirt sync --host debian --connect {uri}"
        )
    host.run("virsh start by-hook")

    # The profile lets the daemon execute /usr/bin/timeout, but nothing in a venv.
    host.write(str(LAUNCHER), "#!/bin/sh\n/opt/distjob/bin/distjob --version\n")
    assert "/opt/distjob/bin/distjob: Permission denied" in host.fails("virsh start by-sync")

    # This hook releases nothing, so the unit must do it before the network stops.
    host.run("echo SHUTDOWN_TIMEOUT=1 >>/etc/default/libvirt-guests")
    assert host.claims() == {"by-hook": ["debian"]}
    host.shut_down()
    assert boot().claims() == {}
