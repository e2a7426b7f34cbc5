"""The manual's commands install a new store's settings on hosts, whose guests keep running."""

import json

from support.production import GUIDE, ROOT, blocks_of, shell
from support.stock.host import CONFIG, SETUP

PAGE = "reference/maintenance.md"


def test_hosts_protect_their_guests_in_the_new_store(boot):
    a, b = boot("host-a"), boot("host-b")
    for host in a, b:
        host.install()
        host.define("web")
        host.run(f"{SETUP} --lock-driver; systemctl restart libvirtd")
    a.run("virsh start web")

    for host in a, b:
        host.run(*blocks_of(PAGE, "Stopping all clients"))
        assert not host.works(
            "systemctl is-active distjob-libvirt-agent distjob-libvirt-sync.timer"
        )
        settings = json.loads(host.run(f"cat {CONFIG}"))
        settings["redis"]["url"] += "/1"
        host.write(CONFIG, json.dumps(settings))
    a.run(f"distjob init --store {settings['redis']['url']}")
    assert a.claims() == {}
    for host in a, b:
        host.run(*blocks_of(PAGE, "Starting the clients"))

    assert a.claims() == {"web": ["host-a"]}
    assert "is on host 'host-a'" in b.fails("virsh start web")
    a.run("virsh suspend web; virsh resume web")
    a.migrate("web", b)
    assert (a.running(), b.running()) == (set(), {"web"})


def test_only_the_group_can_read_the_installed_secrets(boot, tmp_path):
    shell(f"{ROOT}/deploy/prepare.sh redis 192.0.2.1 192.0.2.2 192.0.2.3", tmp_path)
    folder, host = tmp_path / "distjob-redis/controller", boot()
    host.install()
    host.run("mkdir -p /tmp/controller/secrets")
    for file in folder.rglob("*.*"):
        host.write(f"/tmp/controller/{file.relative_to(folder)}", file.read_text())

    [install] = blocks_of(GUIDE, "Install the settings")
    host.run(f"cd /tmp/controller\n{install}")

    host.run("useradd --groups distjob service")
    settings = host.run(f"cd /; runuser -u service -- distjob config check {CONFIG}")
    assert "/etc/distjob/secrets/ca.pem" in settings
    assert "denied" in host.fails("runuser -u nobody cat /etc/distjob/secrets/distjob.password")
