"""Two hosts with the lock driver go from the last release to distjob's removal, without a repair.

Both define all guests, and each starts one at boot. After every step, the guests that plain libvirt
would run are running, each on one host, and the other hosts refuse them.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from compat.releases import LAST_RELEASE, Release
from support.stock.container import Container
from support.stock.host import SETUP, SYNC, until
from support.stock.network import Network

WEB, DB, BATCH = "web", "db", "batch"
"""The first host starts `WEB` at boot, and the second `DB`. `BATCH` is started by hand."""
STORE_DELAY = 60
DOCTOR = "distjob doctor --host"
SCOPES = r"""for pid in $(pgrep -f '^/usr/bin/qemu-system.* guest='); do
busctl call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
    StartTransientUnit 'ssa(sv)a(sa(sv))' machine-$pid.scope fail 3 PIDs au 1 $pid \
    After as 1 libvirtd.service Before as 1 virt-guest-shutdown.target 0
done"""
"""A power-off ends the guests by their scopes, which libvirt makes only outside a container."""


def test_guests_run_once_from_upgrade_to_removal(
    network: Network, boot: Callable[..., Container]
) -> None:
    a, b = boot("host-a"), boot("host-b")
    install_old_release(LAST_RELEASE, a, b)
    upgrade(a, b)
    reboot(a, b)
    cut_power(a, b, network)
    rename(a, b)
    clone(a, b, boot)
    remove(a, b)


def check(expected: dict[Container, set[str]]) -> None:
    """Check that each host runs and claims exactly its guests, and refuses those of the others."""
    claims = {guest: [host.run("hostname")] for host in expected for guest in expected[host]}
    for host, guests in expected.items():
        until(lambda host=host, guests=guests: host.running() >= guests)
    until(lambda: next(iter(expected)).claims() == claims)
    for host, guests in expected.items():
        for guest in claims.keys() - guests:
            assert f"is on host {claims[guest][0]!r}" in host.fails(f"virsh start {guest}")
        assert "its agent is listening" in host.run(f"{SYNC}; {DOCTOR}")
        assert host.running() == guests
        assert host.claims() == claims


def processes(host: Container) -> str:
    """Return the pids of the guests, which show that none was restarted."""
    return host.run("pgrep -f '^/usr/bin/qemu-system.* guest='")


def install_old_release(release: Release, a: Container, b: Container) -> None:
    for host, guest in (a, WEB), (b, DB):
        host.install(release)
        host.define(WEB, DB, BATCH)
        host.run(f"{SETUP} --lock-driver; systemctl restart libvirtd")
        host.run(f"virsh autostart {guest}; virsh start {guest}")
    a.run(f"virsh start {BATCH}")
    check({a: {WEB, BATCH}, b: {DB}})


def upgrade(a: Container, b: Container) -> None:
    upgrade_host(a)
    a.migrate(BATCH, b)
    check({a: {WEB}, b: {DB, BATCH}})
    b.migrate(BATCH, a)
    check({a: {WEB, BATCH}, b: {DB}})
    upgrade_host(b)
    check({a: {WEB, BATCH}, b: {DB}})


def upgrade_host(host: Container) -> None:
    before = processes(host)
    host.install()
    assert "was edited" not in host.run("distjob libvirt setup")
    host.run("systemctl restart libvirtd")
    for guest in host.running():
        host.run(f"virsh suspend {guest}; virsh resume {guest}")
    assert processes(host) == before


def reboot(a: Container, b: Container) -> None:
    a.run(SCOPES)
    a.shut_down()
    assert b.claims() == {DB: ["host-b"]}
    b.run(f"virsh start {BATCH}")
    a.power_on()
    a.await_boot()
    check({a: {WEB}, b: {DB, BATCH}})


def cut_power(a: Container, b: Container, network: Network) -> None:
    for host in a, b:
        host.cut_power()
    network.stop_store()
    for host in a, b:
        host.power_on()
    time.sleep(STORE_DELAY)
    network.start_store()
    for host in a, b:
        host.await_boot()
    check({a: {WEB}, b: {DB}})  # the timer releases the claim of BATCH
    a.run(f"virsh start {BATCH}")


def rename(a: Container, b: Container) -> None:
    """Rename one host while its guests run, and the other at a boot that finds its old claim."""
    before = processes(a)
    set_name(a, "new-a")
    b.run("echo new-b >/etc/hostname; echo 127.0.1.1 new-b >>/etc/hosts")
    b.cut_power()
    b.power_on()
    b.await_boot()
    a.migrate(BATCH, b)
    a.run(SYNC)
    check({a: {WEB}, b: {DB, BATCH}})
    assert processes(a) in before.split()


def set_name(host: Container, name: str) -> None:
    host.run(f"echo 127.0.1.1 {name} >>/etc/hosts; hostnamectl hostname {name}")


def clone(a: Container, b: Container, boot: Callable[..., Container]) -> None:
    """Boot a copy of a running host. Plain libvirt would start `WEB` a second time."""
    claims = b.claims()
    copy = boot(clone_of=a)
    identity = "hostname; cat /etc/machine-id /etc/libvirt/hooks/distjob.conf"
    assert copy.run(identity) == a.run(identity)
    for command in f"virsh start {WEB}", "distjob libvirt sync", DOCTOR:
        assert "another machine named 'new-a'" in " ".join(copy.fails(command).split())
    with copy.listening() as uri:
        assert "may belong to another" in a.fails(
            f"distjob libvirt sync --host new-a --connect {uri}"
        )
    with a.listening() as uri:
        b.run(f"distjob libvirt sync --host new-a --connect {uri}")
    assert not copy.running()
    copy.shut_down()
    assert b.claims() == claims

    copy.power_on()
    copy.await_boot()
    set_name(copy, "host-c")
    check({a: {WEB}, b: {DB, BATCH}, copy: set()})
    copy.shut_down()


def remove(a: Container, b: Container) -> None:
    for host, guest in (a, WEB), (b, DB):
        before = processes(host)
        assert "Restart libvirtd" in host.fails("distjob libvirt setup --remove")
        host.run("systemctl restart libvirtd; distjob libvirt setup --remove; rm -r /opt/distjob")
        host.run(f"systemctl restart libvirtd; virsh suspend {guest}; virsh resume {guest}")
        assert processes(host) == before
        assert not host.run("systemctl list-units --no-legend --state active 'distjob*'")
        assert not host.run("find /etc/systemd /etc/libvirt/hooks/qemu.d -name '*distjob*'")
        host.reboot()
        until(lambda host=host, guest=guest: host.running() == {guest})
