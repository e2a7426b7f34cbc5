"""sync's real unit, with its few capabilities, finds a guest that libvirt has forgotten."""

from __future__ import annotations

from collections.abc import Callable

from support.stock.container import Container
from support.stock.host import CONFIG, SETUP, SYNC, until

STATUS = "/run/libvirt/qemu/web"
UNIT = "distjob-libvirt-sync"


def sync(host: Container) -> int:
    """Run the unit, and return its exit code."""
    host.execute(f"systemctl reset-failed; {SYNC}")
    return int(host.run(f"systemctl show --value -p ExecMainStatus {UNIT}"))


def test_claim_of_a_forgotten_guest_stays_until_the_remedy(boot: Callable[..., Container]) -> None:
    host, claims = boot(), {"web": ["host-a"], "db": ["host-a"]}
    host.run("sed -i '/^user =/d; /^group =/d' /etc/libvirt/qemu.conf; systemctl restart libvirtd")
    host.define("web", "db")  # a remote sync recognises the machine by db
    host.run(f"{SETUP}; systemctl stop '{UNIT}.*'; virsh start web; virsh start db")
    pid = host.run(f"cat {STATUS}.pid")
    assert host.run(f"stat -c %U /proc/{pid}") == "libvirt-qemu"
    assert sync(host) == 0
    host.run(
        "systemctl stop libvirtd;"
        f" sed -i \"s,<qemuCaps>,&<flag name='of-a-newer-libvirt'/>,\" {STATUS}.xml"
    )
    assert host.running() == {"db"}

    def check_syncs() -> None:
        assert (sync(host), host.claims()) == (3, claims)
        with host.listening() as uri:
            remote = f"distjob libvirt sync --host host-a --connect {uri}"
            assert "has not seen it end" in host.fails(remote)
        host.run("systemctl stop libvirtd")
        assert (sync(host), host.claims()) == (75, claims)
        host.run("systemctl start libvirtd")

    check_syncs()
    remedy = f"kill {pid}"
    until(lambda: f"run: {remedy}" in host.run(f"journalctl -u {UNIT}"))
    assert remedy in " ".join(host.fails("distjob doctor --host").split())

    host.run(f"rm {STATUS}.pid")
    assert remedy in host.fails("virsh start $(virsh domuuid web)")
    assert host.claims() == claims
    check_syncs()

    release = "placement release $(virsh domuuid web) --host host-a --powered-off"
    host.run(f"distjob --config {CONFIG} {release}")
    assert (sync(host), host.claims()) == (3, claims)

    host.run(f"{remedy}; printf 1 >{STATUS}.pid")
    until(lambda: not host.works(f"test -e /proc/{pid}"))
    assert (sync(host), host.claims()) == (0, {"db": ["host-a"]})
    host.run("virsh start web")
