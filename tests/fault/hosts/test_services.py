"""The guides' commands make all shipped units work with one file of production settings."""

from __future__ import annotations

from collections.abc import Callable

from support.production import GUIDE, ROOT, blocks_of
from support.runbooks import releases_of
from support.stock.container import Container
from support.stock.host import CONFIG, SETUP, SYNC, until

STORE = r"""
/srv/deploy/prepare.sh redis 127.0.1.1 127.0.1.2 127.0.1.3
secrets=/srv/distjob-redis/secrets
password=$(cat $secrets/distjob.password)
start() {
    mkdir /srv/$1-$2
    printf '%s\n' "dir /srv/$1-$2" "bind $1" "port 0" "tls-port $2" "tls-replication yes" \
        "tls-ca-cert-file $secrets/ca.pem" "tls-cert-file $secrets/server.pem" \
        "tls-key-file $secrets/server.key" "user distjob on >$password ~* &* +@all" \
        "protected-mode no" "$3" >/srv/$1-$2/conf
    systemd-run redis-server /srv/$1-$2/conf $4
}
for address in 127.0.1.1 127.0.1.2 127.0.1.3; do
    start $address 6380 "${follows:-}" "--appendonly yes --replica-announce-ip $address
        --repl-timeout 10 --repl-ping-replica-period 2"
    follows="replicaof 127.0.1.1 6380"
    start $address 26379 "sentinel monitor distjob 127.0.1.1 6380 2
        sentinel announce-ip $address" --sentinel
done
"""
"""Starts servers that need the production settings' secrets. A stock host has no Docker."""
CONTROLLER = """#!/opt/distjob/bin/python
import signal, distjob
with distjob.connect() as jobs, jobs.begin("vm-42", "modify"):
    signal.pause()
"""


def fetch(path: str) -> str:
    url = f"http://127.0.0.1:8642{path}"
    return f"python3 -c \"import urllib.request as u; print(u.urlopen('{url}').read())\""


def test_controller_serve_and_hook_share_the_settings(boot: Callable[..., Container]) -> None:
    def await_unit(unit: str, script: str) -> None:
        def works() -> bool:
            host.run(f"systemctl status {unit}")
            return host.works(script)

        until(works)

    host = boot()
    host.run("mount --make-shared /run")  # as on a real host; systemd needs it for credentials
    host.copy(ROOT / "deploy", "/srv/deploy")
    host.run(f"cd /srv; {STORE}")
    in_folder = "cd /srv/distjob-redis/controller"
    until(lambda: host.works(f"{in_folder}; distjob init --config distjob.yaml"))
    until(
        lambda: host.works(f"{in_folder}; distjob run a --job query --config distjob.yaml -- true")
    )
    [install] = blocks_of(GUIDE, "Install the settings")
    host.run(f"{in_folder}; {install}")

    _, serve = blocks_of("howto/serve.md", "Run it as a service")  # the image has the package
    host.run(f"cd /srv; {serve}")
    await_unit("distjob-serve", fetch("/readyz"))

    host.write("/usr/bin/controller", CONTROLLER)
    [controller] = blocks_of("howto/deploy-controller.md", "systemd")
    host.run(f"chmod 755 /usr/bin/controller; cd /srv; {controller}")
    await_unit("controller", f"{fetch('/v1/vms')} | grep vm-42")

    host.define("web-1")
    host.run(f"{SETUP} --lock-driver; systemctl restart libvirtd; virsh start web-1; {SYNC}")
    assert "web-1" in host.run("distjob placement ls")
    for release in releases_of("host-a"):
        assert "released the claim" in host.run(f"{SYNC}; {release}")


def test_services_that_start_before_init_work_after_it(boot: Callable[..., Container]) -> None:
    host = boot()
    host.run("mount --make-shared /run")
    host.copy(ROOT / "deploy", "/srv/deploy")
    host.write("/usr/bin/controller", CONTROLLER)
    host.define("web-1")
    host.run(f"{SETUP} --lock-driver; systemctl restart libvirtd")
    host.run("redis-cli del 'distjob:{default}:identity'; systemctl restart distjob-libvirt-agent")
    _, serve = blocks_of("howto/serve.md", "Run it as a service")
    [controller] = blocks_of("howto/deploy-controller.md", "systemd")
    host.run(f"chmod 755 /usr/bin/controller; chmod a+r {CONFIG}; cd /srv; {serve}")
    host.works(f"cd /srv; {controller}")  # its last command fails between two starts
    for unit in "distjob-serve", "controller":
        # By default, systemd allows five starts in a row.
        until(lambda unit=unit: int(host.run(f"systemctl show -P NRestarts {unit}")) > 5)
        assert "has no identity" in host.run(f"journalctl -u {unit}")
    assert not host.works("virsh start web-1")
    assert not host.works(SYNC)

    host.run(f"distjob init --config {CONFIG}")
    until(lambda: host.works(f"{fetch('/v1/vms')} | grep vm-42"))
    host.run(f"virsh start web-1; {SYNC}; systemctl is-active distjob-libvirt-sync.timer")
