"""Hosts are installed, monitored and repaired with the commands that the guide prints.

The installation compiles libvirt-python, so it runs once. The tests boot clones of that host.
"""

from __future__ import annotations

import re
import shlex
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from compat.releases import LAST_RELEASE
from distjob import __version__
from support.production import ROOT, blocks_of
from support.runbooks import releases_of
from support.stock import images, mirror
from support.stock.container import Container
from support.stock.host import CONFIG, SYNC, until
from support.stock.network import Network

pytestmark = pytest.mark.xdist_group("guide")

GUIDE = "howto/placement.md"
MAINTENANCE = "reference/maintenance.md"
CLONES = "Renames, clones and reinstallations"
UPGRADE = "Upgrade or remove the hook"
SOURCE = "/srv/distjob"
TEXTFILES = "/var/lib/prometheus/node-exporter"
OWN_ADDRESS = r"""
printf '127.0.0.1 localhost\n127.0.1.1 host-a\n127.0.1.2 host-b\n127.0.1.3 original\n' >/etc/hosts
mkdir /etc/systemd/system/prometheus-node-exporter.service.d
printf '%s\n' [Service] ExecStart= \
    'ExecStart=/usr/bin/prometheus-node-exporter --web.listen-address=%H:9100 $ARGS' \
    >/etc/systemd/system/prometheus-node-exporter.service.d/address.conf
"""
"""The hosts share one loopback, so each exporter gets its own address on it."""
INSTALL_PROMETHEUS = r"""
mkdir /etc/systemd/system/prometheus.service.d
printf '%s\n' [Service] PrivateUsers=no >/etc/systemd/system/prometheus.service.d/container.conf
apt-get install -y prometheus
"""
"""Debian's unit asks for a user namespace, which a `Container` cannot set up."""
Hosts = tuple[Container, Container]


def in_new_shell(script: str, folder: str = "/root") -> str:
    """Wrap ``script`` in a login shell of root that inherits no variable."""
    return f"cd {folder}; env -i HOME=/root bash -lec {shlex.quote(script)}"


def follow(host: Container, heading: str, page: str = GUIDE, folder: str = "/root") -> str:
    return "\n".join(host.run(in_new_shell(block, folder)) for block in blocks_of(page, heading))


def upgrade(host: Container, source: str) -> None:
    """Repeat the steps of the installation that the guide names, in the folder ``source``."""
    [numbers] = re.findall(r"repeat steps (.*?) of", (ROOT / "docs" / GUIDE).read_text())
    steps = blocks_of(GUIDE, "Install")
    for number in re.findall(r"\d+", numbers):
        output = host.run(in_new_shell(steps[int(number) - 1], source))
        if "when you restart libvirtd" in output:
            host.run("systemctl restart libvirtd")


def listed_claims(host: Container) -> set[tuple[str, ...]]:
    """Return the pairs of guest and host that the guide's command shows."""
    table = follow(host, "See the claims")
    return set(re.findall(r"(web-\d)\s+(host-\w)", table))


def instances(host: Container, query: str) -> set[str]:
    """Return the hosts in the result of a query to Prometheus."""
    result = host.run(f"promtool query instant http://localhost:9090 {shlex.quote(query)}")
    return set(re.findall(r'instance="(.*?):9100"', result))


@pytest.fixture(scope="module")
def original(host_tools: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Container]:
    """Provide a host that was installed by the guide, and then shut down."""
    [packages] = re.findall(r"apt-get install -y (.*)", "".join(blocks_of(GUIDE, "Install")))
    opt = mirror.build(*packages.split(), "prometheus")
    sdist = tmp_path_factory.mktemp("sdist")
    images.run(sys.executable, "-m", "hatchling", "build", "-t", "sdist", "-d", sdist, cwd=ROOT)
    with ExitStack() as cleanup:
        host = Container(Network(tmp_path_factory.mktemp("original"), cleanup), "original", opt=opt)
        host.run(f"rm /usr/local/bin/distjob; test ! -e /opt/distjob {mirror.USE}{OWN_ADDRESS}")
        # After a restore, doctor waits for one TTL. The default is shorter than the rig's.
        host.write(CONFIG, "redis: {url: 'redis://127.0.0.1'}")
        host.copy(sdist, SOURCE)
        host.run(f"cd {SOURCE}; tar --strip-components=1 -xf *.tar.gz")

        follow(host, "Install", folder=SOURCE)

        # All steps have taken effect without a reboot.
        pool = host.run("virt-admin server-threadpool-info libvirtd")
        minimum, maximum = re.findall(r"(?:min|max)Workers *: (\d+)", pool)
        assert minimum == maximum
        scrape = (
            "import urllib.request as u; print(u.urlopen('http://original:9100/metrics').read())"
        )
        assert "distjob_placement_sync_timestamp" in host.run(f'{SYNC}; python3 -c "{scrape}"')
        host.shut_down()
        yield host


@pytest.fixture
def hosts(original: Container, boot: Callable[..., Container]) -> Hosts:
    """Provide host-a, which runs web-1 and web-2, and a clone of it, host-b."""
    [new_identity] = blocks_of(GUIDE, CLONES)
    a = boot(clone_of=original, before_boot=new_identity.replace("host-b", "host-a"))
    a.define("web-1", "web-2")
    a.run("virsh start web-1; virsh start web-2")
    return a, boot(clone_of=a, before_boot=new_identity)


def test_clone_starts_the_guests_only_after_the_dead_original_is_released(hosts: Hosts) -> None:
    a, b = hosts
    assert a.run("cat /etc/machine-id") != b.run("cat /etc/machine-id")
    b.run(SYNC)
    a.cut_power()
    assert listed_claims(b) == {("web-1", "host-a"), ("web-2", "host-a")}

    for guest, release in zip(("web-1", "web-2"), releases_of("host-a"), strict=True):
        assert "is on host 'host-a'" in b.fails(f"virsh start {guest}")
        b.run(in_new_shell(release))
        b.run(f"virsh start {guest}")
    assert listed_claims(b) == {("web-1", "host-b"), ("web-2", "host-b")}


def test_release_of_one_machine_keeps_the_claims_of_another_with_its_name(original, boot) -> None:
    [new_identity] = blocks_of(GUIDE, CLONES)
    dead, new = (boot(clone_of=original, before_boot=new_identity) for _ in range(2))
    for host, guest in (dead, "web-1"), (new, "web-2"):
        host.define("web-1", "web-2")
        host.run(f"virsh start {guest}")
    new.run("systemctl stop 'distjob-libvirt-sync.*'")  # it would repair a wrong release
    dead.cut_power()
    assert "another machine named 'host-b'" in new.fails("virsh start web-1")

    _, release_all = releases_of("host-b")
    refusal = " ".join(new.fails(in_new_shell(release_all)).split())
    assert set(new.claims()) == {"web-1", "web-2"}
    [machine] = re.findall(r"(\w+) with guest 'web-1'", refusal)
    new.run(in_new_shell(f"{release_all.rstrip()} --machine {machine}"))
    assert set(new.claims()) == {"web-2"}
    new.run("virsh start web-1")


def test_guests_keep_running_through_an_upgrade_and_a_removal(hosts, tmp_path) -> None:
    if not (release := LAST_RELEASE).is_in_clone():
        pytest.skip("needs the git history")
    a, b = hosts
    guests = "pgrep -f '^/usr/bin/qemu-system.* guest='"
    processes = a.run(guests)

    # host-a first gets the last release's package, hook, units and lock driver.
    (old := tmp_path / "old").mkdir()
    release.check_out(old)
    a.copy(old, "/srv/old")
    follow(a, UPGRADE)
    upgrade(a, "/srv/old")
    follow(a, "Check resumes too")
    assert release.version in a.run("distjob --version")
    agent = "systemctl show --property MainPID distjob-libvirt-agent.service"
    old_agent = a.run(agent)

    upgrade(a, SOURCE)
    assert __version__ in a.run("distjob --version")
    assert a.run(agent) != old_agent
    assert "(deleted)" not in a.run('grep distjob.so "/proc/$(pgrep -ox libvirtd)/maps"')
    a.run("virsh suspend web-1; virsh resume web-1")
    for host in hosts:
        host.define("web-3")
    b.run("virsh start web-3")
    assert "is on host 'host-b'" in a.fails("virsh start web-3")

    [remove] = blocks_of(GUIDE, UPGRADE)
    code, output = a.execute(in_new_shell(remove))
    assert code == 75, output
    a.run("systemctl restart libvirtd")
    follow(a, UPGRADE)
    assert not a.run("find /etc/systemd /etc/libvirt/hooks/qemu.d -name '*distjob*'")
    assert not a.run("find /usr/lib -name distjob.so")
    assert not a.works("grep '^lock_manager' /etc/libvirt/qemu.conf")
    a.run("test -e /etc/libvirt/hooks/distjob.conf")
    assert a.running() == {"web-1", "web-2"}
    assert a.run(guests) == processes
    assert "is on host 'host-a'" in b.fails("virsh start web-1")


def test_prometheus_reports_a_guest_on_two_hosts_and_missing_data(hosts: Hosts) -> None:
    a, b = hosts
    a.write(f"{TEXTFILES}/other.prom", "other_metric 1\n")
    b.run(INSTALL_PROMETHEUS)
    until(lambda: b.works("promtool query instant http://localhost:9090 up"))
    [settings] = re.findall(r"(?ms)^( *rule_files:.*?)^ *```", (ROOT / "docs" / GUIDE).read_text())
    faster = "global: {scrape_interval: 3s, evaluation_interval: 1s}\n"
    b.write("/etc/prometheus/prometheus.yml", faster + textwrap.dedent(settings))
    load, check = blocks_of(GUIDE, "Add the hosts to Prometheus")
    b.run(in_new_shell(load, SOURCE))
    until(lambda: b.run(in_new_shell(check)).count("instance=") == 2)
    until(lambda: instances(b, "other_metric") == {"host-a"})
    until(lambda: not instances(b, "ALERTS"))

    # host-a is falsely declared dead. Its sync must not claim the guest before the second start.
    a.run("systemctl stop 'distjob-libvirt-sync.*'")
    b.run(in_new_shell("".join(releases_of("host-a"))))
    b.run("virsh start web-1")
    assert a.running() & b.running() == {"web-1"}
    a.run("systemctl start distjob-libvirt-sync.timer")
    twice = 'ALERTS{alertname="DistjobGuestOnTwoHosts", alertstate="firing"}'
    until(lambda: "host-a" in instances(b, twice))

    b.run(f"virsh destroy web-1; {SYNC}")
    until(lambda: a.works(SYNC))
    until(lambda: not instances(b, "ALERTS"))

    # This alert is pending for ten minutes; alerts.test.yaml shows that it then fires.
    missing = 'ALERTS{alertname="DistjobHostDataMissing"}'
    b.run(f"rm {TEXTFILES}/distjob.prom")
    until(lambda: instances(b, missing) == {"host-b"})
    a.cut_power()
    until(lambda: instances(b, missing) == {"host-a", "host-b"})


def test_placements_are_rebuilt_after_a_restore(hosts: Hosts, network: Network) -> None:
    a, b = hosts
    for host in hosts:
        follow(host, "Check resumes too")
    a.run("virsh suspend web-1; virsh resume web-1")  # so that the backup has its token
    b.run("mkdir /srv/backup; redis-cli --rdb /srv/backup/dump.rdb")
    a.migrate("web-1", b)
    b.run("virsh suspend web-1")  # sync alone would not remove the restored token of a paused guest
    a.run("virsh autostart web-1; virsh autostart web-2")
    network.stop_store()
    a.cut_power()
    a.power_on()
    a.await_boot()
    assert a.running() == set()

    for host in hosts:
        follow(host, "Stopping all clients", MAINTENANCE)
    b.run("systemd-run redis-server --dir /srv/backup --bind 127.0.0.1 --appendfsync always")
    until(lambda: b.works("redis-cli ping | grep PONG"))
    b.run("redis-cli config set appendonly yes")
    assert listed_claims(b) == {("web-1", "host-a"), ("web-2", "host-a")}

    follow(b, "Releasing restored claims", MAINTENANCE)
    for host in b, a:  # host-b has kept running, so it is first
        follow(host, "Starting the clients", MAINTENANCE)

    b.run("virsh resume web-1")
    until(lambda: "web-2" in a.running())
    assert (a.running(), b.running()) == ({"web-2"}, {"web-1"})
    assert listed_claims(b) == {("web-1", "host-b"), ("web-2", "host-a")}
    assert "is on host 'host-b'" in a.fails("virsh start web-1")
    b.migrate("web-1", a)
    assert (a.running(), b.running()) == ({"web-1", "web-2"}, set())
