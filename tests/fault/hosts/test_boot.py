"""A host that boots without its store."""

from __future__ import annotations

import json

import pytest

from distjob.hypervisor.settings import SETTINGS_FILE
from support.stock.host import CONFIG, SETUP, SYNC, until

AGENT = "distjob-libvirt-agent"
METRICS = "cat /run/distjob-sync/distjob.prom"
STOP_TIMER = "systemctl stop distjob-libvirt-sync.timer distjob-libvirt-sync.service"


def autostart(host, *guests) -> None:
    host.define(*guests)
    host.run("; ".join(f"virsh autostart {guest}" for guest in guests))


def boot_without_store(host, network) -> None:
    network.stop_store()
    host.power_on()
    host.await_boot()
    assert host.running() == set()


def test_ten_guests_start_without_a_command_when_the_store_returns(boot, network) -> None:
    host, guests = boot(), {f"web-{number}" for number in range(10)}
    autostart(host, *guests)
    host.run(f"{SETUP} --lock-driver; echo 'LIBVIRTD_ARGS=\"--timeout 5\"' >/etc/default/libvirtd")
    host.cut_power()
    boot_without_store(host, network)
    host.run("journalctl -u libvirtd | grep 'after another call had used'")
    until(lambda: host.works(f"{METRICS} | grep 'kept_off_guests 10'"))
    until(lambda: not host.works("pgrep -x libvirtd"))  # a daemon without guests exits

    network.start_store()
    until(lambda: host.works(f"{METRICS} | grep 'kept_off_guests 0'"))  # virsh would start it
    assert host.running() == host.claims().keys() == guests
    host.run(f"virsh destroy web-1; {SYNC}")
    assert host.running() == guests - {"web-1"}


def test_only_the_guests_that_are_still_wanted_start(boot, network) -> None:
    a, b = boot("host-a"), boot("host-b")
    autostart(a, "wanted", "failed-over", "stopped", "disabled", "held")
    a.define("saved", "saved-by-manager", "started-by-manager")
    b.define("failed-over")
    for host in a, b:
        host.run(f"{SETUP} --lock-driver")
    a.run("printf 'ON_BOOT=start\\nON_SHUTDOWN=suspend\\n' >>/etc/default/libvirt-guests")
    a.run("virsh start saved; virsh start saved-by-manager; virsh managedsave saved-by-manager")
    a.run(f"distjob --config {CONFIG} hold $(virsh domuuid held) --reason disks")
    a.run("systemctl stop libvirt-guests")  # in a container, the daemon would stop first
    a.shut_down()
    b.run("virsh start failed-over")
    boot_without_store(a, network)
    a.run(STOP_TIMER)
    for guest in "saved-by-manager", "started-by-manager":
        assert "Start it again" in a.fails(f"virsh start {guest}")
    assert "sync will start it" in a.fails("virsh start wanted")
    assert a.fails("distjob libvirt sync").count("was kept off by an outage") == 6

    a.fails(f"virsh autostart --disable disabled; {SYNC}")
    network.start_store()
    a.run("virsh start stopped; virsh destroy stopped; virsh autostart disabled")
    assert "the job 'async maintenance'" in a.fails("distjob libvirt sync")
    assert a.running() == {"wanted", "saved"}
    assert a.run("virsh domstate --reason saved") == "running (restored)"

    b.run("virsh destroy failed-over")
    a.run(f"distjob --config {CONFIG} discard $(virsh domuuid held)")
    assert "'failed-over' was kept off" in a.fails("distjob libvirt sync")
    assert a.running() == {"wanted", "saved", "held"}


def test_start_stays_pending_if_the_store_fails_after_the_hook(boot, network) -> None:
    host, other_hook = boot(), "/etc/libvirt/hooks/qemu.d/stop-store"
    autostart(host, "web")
    host.run(f"{SETUP} --lock-driver")
    host.write(other_hook, '#!/bin/sh\n[ "$2" != start ] || redis-cli shutdown\n')
    host.run(f"chmod +x {other_hook}")
    host.reboot()
    # The start can outlast the boot. The agent logs its refusal before libvirt learns of it.
    until(lambda: host.works(f"journalctl -u {AGENT} | grep 'refused: cannot check guest'"))
    assert host.running() == set()
    until(lambda: not host.run("virsh list --name").split())  # libvirt ends the paused QEMU
    host.run(f"rm {other_hook}; {STOP_TIMER}")
    network.start_store()
    assert "agent does not answer" in host.fails(f"systemctl stop {AGENT}; distjob libvirt sync")
    host.run(f"systemctl start {AGENT}; {SYNC}")
    assert host.running() == {"web"}

    host.fails(f"virsh destroy web; systemctl stop {AGENT}; virsh start web")
    assert "by the lock driver" in host.fails("distjob libvirt sync")


@pytest.mark.parametrize("option", ["", "--lock-driver"], ids=["hook", "lock driver"])
def test_guest_stays_off_after_a_power_cut_until_its_half_done_job_ends(boot, option) -> None:
    host, distjob = boot(), f"distjob --config {CONFIG}"
    autostart(host, "no-job", "backed-up", "half-written")
    settings = json.loads(host.run(f"cat {CONFIG}"))
    settings["session"]["ttl"] = 20  # the test waits for it
    host.write(CONFIG, json.dumps(settings))
    host.run(f"{SETUP} {option}")
    for guest, kind in ("backed-up", "backup"), ("half-written", "maintenance"):
        work = f"sh -c 'touch /run/{guest}; exec sleep infinity'"
        host.run(f"systemd-run {distjob} run {guest} --async {kind} -- {work}")
    until(lambda: host.works("test -e /run/backed-up; test -e /run/half-written"))
    host.cut_power()
    host.power_on()
    host.await_boot()
    until(lambda: host.running() >= {"no-job", "backed-up"})
    assert "the job 'async maintenance'" in host.fails(f"{STOP_TIMER}; distjob libvirt sync")
    assert host.running() == host.claims().keys() == {"no-job", "backed-up"}

    until(lambda: host.works(f"{distjob} discard half-written"))  # it needs an ended session
    host.run("systemctl start distjob-libvirt-sync.timer")
    until(lambda: "half-written" in host.running())


@pytest.mark.parametrize("option", ["", "--lock-driver"], ids=["hook", "lock driver"])
def test_libvirt_guests_restores_a_saved_guest_only_after_its_hold(boot, option) -> None:
    host, distjob = boot(), f"distjob --config {CONFIG}"
    host.define("no-job", "held")
    host.run(f"{SETUP} {option}; virsh start no-job; virsh start held")
    host.run("printf 'ON_BOOT=start\\nON_SHUTDOWN=suspend\\n' >>/etc/default/libvirt-guests")
    host.run("systemctl stop libvirt-guests")  # in a container, the daemon would stop first
    host.run(f"{distjob} hold held --reason disks")
    host.reboot()
    assert "the job 'async maintenance'" in host.fails(f"{STOP_TIMER}; distjob libvirt sync")
    assert host.running() == {"no-job"}
    host.run(f"{distjob} discard held; {SYNC}")
    assert host.run("virsh domstate --reason held") == "running (restored)"


def test_store_that_returns_empty_starts_no_guest(boot, network) -> None:
    host = boot()
    autostart(host, "web")
    settings = json.loads(host.run(f"cat {CONFIG}"))
    settings["session"]["ttl"] = 20  # init waits for it
    host.write(CONFIG, json.dumps(settings))
    host.run(f"{SETUP}; {STOP_TIMER}; redis-cli flushall")
    host.cut_power()
    boot_without_store(host, network)
    network.start_store()
    assert "has no identity" in host.fails(f"{STOP_TIMER}; distjob libvirt sync")
    assert "virsh start" in host.fails(f"distjob --config {CONFIG} init; distjob libvirt sync")
    assert host.running() == set()


def test_setting_decides_after_the_first_minutes(boot, network) -> None:
    hosts = {no_store: boot(no_store) for no_store in ("refuse", "allow")}
    for name, host in hosts.items():
        autostart(host, name)
        host.run(f"{SETUP} --lock-driver; echo DISTJOB_HOOK_NO_STORE={name} >>{SETTINGS_FILE}")
        host.cut_power()
    refuse, allow = hosts.values()
    for host in refuse, allow:
        boot_without_store(host, network)
    until(lambda: allow.running() == {"allow"}, 900)
    assert "was kept off" in refuse.fails("distjob libvirt sync")
    assert refuse.running() == set()
    network.start_store()
    until(lambda: refuse.running() == {"refuse"})
    until(lambda: allow.claims() == {"allow": ["allow"], "refuse": ["refuse"]})
