"""`setup`, `doctor --host`, the timer and the power-off, under the real systemd."""

from __future__ import annotations

from collections.abc import Callable

from support.stock.container import Container
from support.stock.host import CONFIG, SETUP, SYNC, until
from support.stock.network import Network

UNITS = "/etc/systemd/system"
POWEROFF = "distjob-libvirt-poweroff"
FILES = f"find /etc/libvirt {UNITS} -type f -exec md5sum {{}} + -o -print | sort"
DOCTOR = "distjob doctor --host"


def start_in_scope(host: Container, guest: str) -> None:
    """Start a guest in a scope with libvirt's order. In a container, libvirt makes none."""
    host.run(
        f"virsh start {guest}; busctl -q call org.freedesktop.systemd1 /org/freedesktop/systemd1"
        " org.freedesktop.systemd1.Manager StartTransientUnit 'ssa(sv)a(sa(sv))'"
        f" machine-{guest}.scope fail 3 PIDs au 1 $(cat /run/libvirt/qemu/{guest}.pid)"
        " After as 1 libvirtd.service Before as 1 virt-guest-shutdown.target 0"
    )


def test_only_ended_guests_are_released_without_the_daemon(
    boot: Callable[..., Container], network: Network
) -> None:
    host, observer = boot(), boot("host-b")
    host.define("crashes", "web-1", "web-2", "survives")
    host.run(f"{SETUP}; echo SHUTDOWN_TIMEOUT=1 >>/etc/default/libvirt-guests")
    for guest in "crashes", "web-1", "web-2":
        start_in_scope(host, guest)
    host.run(f"virsh start survives; systemctl restart {POWEROFF}")
    host.run("systemctl stop libvirtd; systemctl stop machine-crashes.scope")
    host.fails(SYNC)
    host.run(f"systemctl restart {POWEROFF}")
    host.fails("systemctl is-active libvirtd")
    assert observer.claims().keys() == {"web-1", "web-2", "survives"}

    until(lambda: len(host.running()) == 3)  # the daemon lists an ended guest until it reconnects
    host.shut_down()
    assert observer.claims().keys() == {"survives"}  # it ends after the last unit

    network.stop_store()
    host.power_on()
    host.await_boot()
    host.run("rm /etc/systemd/system/multi-user.target.wants/libvirt*.service")
    host.shut_down()
    network.start_store()
    host.power_on()
    until(lambda: not observer.claims())
    until(lambda: host.works("grep timestamp /run/distjob-sync/distjob.prom"))
    host.fails("systemctl is-active libvirtd")


def test_setup_repairs_or_refuses_what_doctor_reports(boot: Callable[..., Container]) -> None:
    host = boot()
    host.define("web-1")
    before = host.run(FILES)
    # Only a run of the unit shows that it cannot read this file.
    host.run(f"cp {CONFIG} /dev/distjob.yaml")
    assert "sync.service fails" in host.fails("distjob libvirt setup --config /dev/distjob.yaml")
    assert host.run(FILES) == before
    host.fails("systemctl list-units | grep distjob")

    host.run(f"cp /etc/libvirt/qemu.conf /run; {SETUP} --lock-driver")
    host.run(f"cp /run/qemu.conf /etc/libvirt; systemctl disable --now {POWEROFF}")
    findings = host.fails(DOCTOR)
    for part in "does not select it", "poweroff.service is missing", "poweroff.service is stopped":
        assert part in findings

    new = "/opt/né w%i$x"
    host.run(
        f"mv /opt/distjob '{new}'; ln -s '{new}' /opt/new;"
        f" ln -sf '{new}/bin/distjob' /usr/local/bin;"
        " sed -i 1s,/opt/distjob/,/opt/new/, /opt/new/bin/distjob;"
        " sed -i s,/usr/local/bin/,/opt/distjob/bin/, /etc/libvirt/hooks/distjob.conf"
    )
    assert "does not work" in host.fails(DOCTOR)
    host.fails("virsh autostart web-1; virsh start web-1")
    host.execute(f"'{new}/bin/distjob' libvirt setup")
    assert "'web-1' was kept off" in host.fails(DOCTOR)
    host.run(f"virsh start web-1; systemctl restart libvirtd; {SYNC}")
    assert host.running() == {"web-1"}
    assert "its agent is listening" in host.run(DOCTOR)

    host.run(f"printf '[Service]\\nType=simple\\n' >>{UNITS}/{POWEROFF}.service")
    assert POWEROFF in host.fails(SETUP).splitlines()[-1]
    assert f"cannot load {POWEROFF}" in host.fails(DOCTOR)
