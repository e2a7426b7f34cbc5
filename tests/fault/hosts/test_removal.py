"""`setup --remove` directly after a restart of the daemon, as its own message advises."""

from __future__ import annotations

from support.stock.host import SETUP

GUESTS = {f"web-{number}" for number in range(6)}
SLOW_HOOK = "/etc/libvirt/hooks/qemu.d/another"


def test_removal_after_a_restart_of_the_daemon_keeps_all_guests(boot):
    host = boot()
    host.define(*GUESTS)
    host.run(f"{SETUP} --lock-driver; systemctl restart libvirtd")
    for guest in GUESTS:
        host.run(f"virsh start {guest}")
    host.write(SLOW_HOOK, "#!/bin/sh\n[ $2 != reconnect ] || { touch /run/listed; sleep 10; }\n")
    host.run(f"chmod +x {SLOW_HOOK}")

    assert "Restart libvirtd" in host.fails("distjob libvirt setup --remove")
    host.run("systemctl restart libvirtd; distjob libvirt setup --remove")

    assert host.works("test -e /run/listed"), "the command did not wait for the daemon"
    assert host.running() == GUESTS
    assert host.run("ls /etc/libvirt/hooks/qemu.d") == "another"
