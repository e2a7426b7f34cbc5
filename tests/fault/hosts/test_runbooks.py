"""The runbooks that need systemd repair a stock host."""

import pytest

from support.production import blocks_of
from support.runbooks import runbook
from support.stock.host import CONFIG, SETUP, SYNC, until


@pytest.fixture
def host(boot):
    """Provide a protected host that runs web-1."""
    host = boot()
    host.write(CONFIG, "namespace: prod\nredis: {url: 'redis://127.0.0.1'}\n")
    host.run(f'echo "store_id: $(distjob init --config {CONFIG})" >>{CONFIG}; {SETUP}')
    host.define("web-1", "web-2")
    host.run(f"virsh start web-1; {SYNC}")
    return host


def test_guest_that_an_outage_kept_off_is_started(host, network):
    host.run("virsh autostart web-1")
    network.stop_store()
    host.cut_power()
    host.power_on()
    host.await_boot()
    with runbook("A guest is kept off", host) as book:
        alert = "grep -x 'distjob_placement_kept_off_guests 1' /run/distjob-sync/distjob.prom"
        until(lambda: host.works(f"{SYNC} || {alert}"))
        book.run("doctor", codes=(1, 75))
        assert host.running() == set()
        network.start_store()
        until(lambda: book.run("systemctl start", codes=(0, 1)) == "running")
    assert host.claims() == {"web-1": ["host-a"]}


def test_host_with_a_frozen_daemon_and_a_stopped_timer_syncs_again(host):
    host.run("systemctl stop 'distjob-libvirt-sync.*'")
    host.run("systemctl kill --kill-whom=main --signal=STOP libvirtd")
    with runbook("A host does not sync", host) as book:
        assert "distjob" in book.run("journalctl")
        book.run("restart")
        book.run("doctor")
    host.run("systemctl is-active distjob-libvirt-sync.timer; virsh start web-2")
    assert host.running() == {"web-1", "web-2"}


def test_claims_are_rebuilt_after_the_store_has_lost_its_data(host):
    host.run("redis-cli flushall")
    assert "identity" in host.fails("virsh start web-2")
    with runbook("The store has lost data", host) as book:
        book.run("distjob ls", codes=(78,))
        host.run(*blocks_of("reference/maintenance.md", "Stopping all clients"))
        book.run("init")
        book.run("hold", VM=(uuid := host.run("virsh domuuid web-1").strip()))
        host.run(*blocks_of("reference/maintenance.md", "Starting the clients"))
        book.check()
    change = f"distjob run --config /etc/distjob/distjob.yaml {uuid} --job modify --wait 0 -- true"
    assert "manual hold" in host.fails(change)
    host.run("virsh start web-2")
    assert host.claims() == {"web-1": ["host-a"], "web-2": ["host-a"]}
