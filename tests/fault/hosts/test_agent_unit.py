"""`setup` and the lock driver's agent, under the real systemd."""

from __future__ import annotations

from collections.abc import Callable

from support.stock.container import Container
from support.stock.host import CONFIG, SETUP, until

AGENT = "distjob-libvirt-agent"
SETTINGS = "/etc/libvirt/hooks/distjob.conf"


def test_setup_refuses_settings_that_the_unit_hides(boot: Callable[..., Container]) -> None:
    host = boot()
    host.run(f"cp {CONFIG} /tmp")
    output = host.fails("distjob libvirt setup --lock-driver --config /tmp/distjob.yaml")
    assert "no file was changed" in output
    host.fails(f"systemctl is-active {AGENT}")
    host.fails("grep ^lock_manager /etc/libvirt/qemu.conf")


def test_agent_restarts_after_setup_and_after_a_typo(boot: Callable[..., Container]) -> None:
    host = boot()
    host.define("web-1", "web-2")
    assert "reloaded libvirtd" in host.run(f"virsh start web-1; {SETUP}")
    assert host.claims() == {"web-1": ["host-a"]}
    host.run(f"{SETUP} --lock-driver; systemctl restart libvirtd")
    host.run("virsh suspend web-1; virsh resume web-1")
    assert "its agent is listening" in host.run("distjob doctor --host")

    pid = f"systemctl show -P MainPID {AGENT}"
    before = host.run(pid)
    host.run("distjob libvirt setup")
    assert host.run(pid) != before

    host.run(f"echo DISTJOB_HOOK_NO_STORE=alow >>{SETTINGS}; systemctl restart {AGENT}")
    until(lambda: host.works(f"journalctl -u {AGENT} | grep status=78"))
    host.run(f"sed -i /alow/d {SETTINGS}; virsh start web-2")


def test_agent_follows_a_replaced_file_without_a_restart(boot: Callable[..., Container]) -> None:
    host = boot()
    host.define("web-1", "web-2")
    host.run(f"{SETUP} --lock-driver; systemctl restart libvirtd; virsh start web-1")
    before = host.run(pid := f"systemctl show -P MainPID {AGENT}")

    host.run(f"sed -i s/127.0.0.1/localhost/ {CONFIG}; virsh start web-2")
    until(lambda: host.works(f"journalctl -u {AGENT} | grep 'settings have changed'"))
    host.run("virsh suspend web-1; virsh resume web-1")
    assert host.run(pid) == before

    host.run(f"systemctl stop {AGENT}")
    assert host.run(f"systemctl show -P Result {AGENT}").strip() == "success"
