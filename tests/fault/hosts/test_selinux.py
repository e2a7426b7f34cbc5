"""`setup` on a machine that enforces Debian's SELinux policy, which has no rule for hooks."""

from __future__ import annotations

import pytest

from support.stock.host import SETUP
from support.stock.images import FIRMWARE
from support.stock.machine import Machine
from support.stock.network import Network

pytestmark = pytest.mark.xdist_group("machine")

HOOKS = "/etc/libvirt/hooks"
FILES = """find /etc/libvirt /etc/systemd/system /usr/lib/*/libvirt -printf '%p %m %Z\\n' | sort
md5sum /etc/libvirt/qemu.conf"""
ALLOW_GUESTS = f"""
echo 'namespaces = []' >>/etc/libvirt/qemu.conf
setsebool virt_use_execmem on
chcon -t virt_content_t {FIRMWARE}
systemctl restart libvirtd
"""
"""Plain libvirt needs this to start an emulated guest."""
ALLOW_HOOK = f"""
echo '{HOOKS}/qemu.d/distjob -- system_u:object_r:bin_t:s0' \
    >/etc/selinux/default/contexts/files/file_contexts.local
printf 'DISTJOB_HOOK_%s\\n' STATE=/run/libvirt/distjob REQUIRE_JOB=no >{HOOKS}/distjob.conf
restorecon -F {HOOKS}/distjob.conf
redis-cli -h 10.0.2.2 config set port 5900
"""
"""Use only a label, a folder and a port that the policy allows the daemon."""


def test_setup_protects_the_host_or_changes_nothing(network: Network) -> None:
    host = Machine(network, "selinux")
    assert host.run("getenforce") == "Enforcing"
    host.define("web-1")
    host.run(f"{ALLOW_GUESTS} virsh start web-1")

    def refusal(options: str = "") -> str:
        before = host.run(FILES)
        output = host.fails(f"{SETUP} {options}")
        assert host.run(FILES) == before
        return output

    assert "libvirt cannot execute" in refusal()
    host.run("setenforce 0")
    assert "SELinux is permissive" in refusal()
    # The error of a later hook hides the result of the probe.
    host.run(f"setenforce 1; mkdir {HOOKS}/qemu.d; ln -s /usr/bin/false {HOOKS}/qemu.d/later")
    assert "could not verify" in refusal()
    host.run(f"rm -r {HOOKS}/qemu.d; systemctl restart libvirtd")
    assert host.running() == {"web-1"}

    host.run(ALLOW_HOOK)
    host.use_store("10.0.2.2:5900")
    assert "SELinux denies" in refusal("--lock-driver")
    host.run(f"{SETUP}; systemctl restart libvirtd")
    assert not host.run(f"restorecon -nvRF {HOOKS}/qemu.d /etc/systemd/system/distjob*")
    assert host.running() == {"web-1"}
    assert host.claims() == {"web-1": ["debian"]}
