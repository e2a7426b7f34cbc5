"""The procedures that only etcd's production setup has."""

import re
import subprocess
from functools import partial

import pytest

import distjob
from support.production import blocks_of, built_image, deployed, image_of
from support.production_etcd import ETCDCTL, assert_refuses_strangers
from support.servers.machine import output
from support.servers.plan import official
from support.servers.reaper import name_of_this_run

PAGE = "reference/stores/etcd.md"
REPOSITORY, PINNED = official("etcd").split(":v")
UPGRADE = {"3.5.30": "trixie", "3.5.33": "testing", PINNED: "testing"}
"""The releases of the upgrade, each with the Debian release that replaces it without a registry."""


@pytest.mark.timeout(600)
def test_data_survives_a_damaged_backup_and_a_replaced_server(tmp_path):
    with deployed("etcd", tmp_path) as site:
        site.on_controller("distjob hold vm-42 --reason disk --config distjob.yaml")
        site.follow("Back up")
        backup = site.servers[0] / "backup.db"
        backup.write_bytes(backup.read_bytes().replace(b"vm-42", b"vm-43"))
        with pytest.raises(AssertionError, match="expected sha256"):
            site.follow("Restore")

        site.on_server(2, "docker compose down -v -t 0")
        site.on_server(0, blocks_of(PAGE, "Replace a server")[0])  # the step can be repeated
        site.follow("Replace a server")
        site.damage(2, "/var/lib/etcd/data/member/snap/db")
        site.await_log(2, "invalid database")
        site.follow("Replace a server")
        site.on_server(0, "docker compose kill")

        listing = site.on_controller("until distjob ls --config distjob.yaml; do sleep 1; done")
        assert "vm-42" in listing.stdout


@pytest.mark.timeout(600)
def test_doctor_reports_a_missing_auth_enable_and_its_remedy_keeps_leases(tmp_path):
    doctor = "distjob doctor --strict --config distjob.yaml"
    with deployed("etcd", tmp_path) as site:
        site.on_server(0, f"{ETCDCTL} auth disable")
        report = site.on_controller(doctor, check=False).stdout
        assert "WARNING authentication is off" in report
        [remedy] = re.findall(r"prefix distjob/prod/;.*`etcdctl (.+)`", report)
        with distjob.connect(site.config) as jobs, jobs.begin("vm-42", "modify"):
            site.on_server(0, f"{ETCDCTL} {remedy}")
        site.on_controller(doctor)
        assert_refuses_strangers(site)
        as_root = site.on_controller(*blocks_of(PAGE, "Check as the administrator"))
        assert "only root" not in as_root.stdout


def image_for(release):
    """Return the official image of ``release`` if the run uses official ones, else a substitute."""
    if image_of("etcd") != official("etcd"):
        return built_image("etcd", UPGRADE[release])
    image = f"{REPOSITORY}:v{release}"
    subprocess.run(["docker", "pull", "--quiet", image], check=True, timeout=300)
    return image


@pytest.mark.third_tier
@pytest.mark.timeout(1200)
def test_job_stays_held_during_the_upgrade_from_3_5(tmp_path, request):
    # The steps change only the tag. A private repository keeps substitutes out of the official one.
    repository, actual = f"{name_of_this_run()}/etcd", {}
    for release in UPGRADE:
        alias = f"{repository}:v{release}"
        output(["docker", "tag", image_for(release), alias])
        request.addfinalizer(partial(output, ["docker", "rmi", alias]))
        banner = output(["docker", "run", "--rm", "--network=none", alias, "etcd", "--version"])
        actual[release] = re.search(r"etcd Version: (\S+)", banner)[1]
    print(f"releases by tag: {actual}")

    with deployed("etcd", tmp_path, pinned=f"{repository}:v3.5.30") as site:
        site.on_controller("echo 'session: {ttl: 60}' >>distjob.yaml")
        site.on_controller("distjob hold vm-42 --reason disk --config distjob.yaml")
        with distjob.connect(site.config) as jobs:
            with jobs.begin("vm", "modify") as lease:
                site.follow("Back up")
                tables = site.follow("Upgrade from etcd 3.5", "../CHANGELOG.md")
                assert [job.token for job in jobs.status("vm").holders] == [lease.token]
                lease.check()
            with jobs.begin("vm", "modify") as later:
                assert later.token > lease.token
            assert jobs.try_begin("vm-42", "modify") is None
        versions = re.findall(r":2379\W+\w+\W+(\d+\.\d+\.\d+) ", tables)
        assert versions == 3 * [actual["3.5.33"]] + 3 * [actual[PINNED]]
        running = "docker inspect -f '{{.Config.Image}}' $(docker compose ps -q etcd)"
        for server in range(3):  # two substitutes can have the same version
            assert site.on_server(server, running).stdout.strip() == f"{repository}:v{PINNED}"
        assert_refuses_strangers(site)
