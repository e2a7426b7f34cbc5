"""A host that boots without its store."""

from __future__ import annotations

from distjob.hypervisor.settings import SETTINGS_FILE
from support.stock.host import SETUP, until


def test_wait_ends_with_a_shutdown_or_its_daemon_and_sync_reports_the_guests(boot, network) -> None:
    host = boot()
    host.define("web-1", "web-2")
    host.run(f"virsh autostart web-1; virsh autostart web-2; {SETUP} --lock-driver")
    network.stop_store()
    for waits, power_off in enumerate((host.cut_power, host.shut_down), 1):
        power_off()
        host.power_on()
        logged = f"[ $(journalctl -qt distjob | grep -c 'libvirt waits') = {waits} ]"
        until(lambda logged=logged: host.works(logged))
    host.run("journalctl -u libvirtd | grep 'the host is shutting down'")

    host.run("systemctl kill --kill-whom=main -s KILL libvirtd")
    until(lambda: host.works("cd /run/distjob-hook/kept-off; ls web-1.txt web-2.txt"))
    network.start_store()
    assert host.running() == set()
    assert host.fails("distjob libvirt sync").count("was kept off") == 2

    host.fails("systemctl stop distjob-libvirt-agent; virsh start web-1")
    assert "by the lock driver" in host.fails("distjob libvirt sync")
    host.run("systemctl start distjob-libvirt-agent; virsh start web-1; virsh start web-2")
    host.run("virsh destroy web-1; distjob libvirt sync")


def test_setting_decides_when_the_wait_is_over(boot, network) -> None:
    hosts = {no_store: boot(no_store) for no_store in ("allow", "refuse")}
    for name, host in hosts.items():
        host.define(name)
        host.run(f"virsh autostart {name}; {SETUP} --lock-driver")
        host.run(f"echo DISTJOB_HOOK_NO_STORE={name} >>{SETTINGS_FILE}")
        host.cut_power()
    network.stop_store()
    for host in hosts.values():
        host.power_on()
    allow, refuse = hosts.values()
    until(lambda: allow.works("virsh list --name --state-running | grep allow"), 900)
    until(lambda: refuse.works("journalctl -u libvirtd | grep 'did not answer.*after the boot'"))
    assert refuse.running() == set()
    network.start_store()
    assert "was kept off" in refuse.fails("distjob libvirt sync")
    until(lambda: allow.claims() == {"allow": ["allow"]})
