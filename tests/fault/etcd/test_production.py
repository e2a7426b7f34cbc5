"""The procedures that only etcd's production setup has."""

import re

import pytest

import distjob
from support.production import blocks_of, deployed
from support.production_etcd import ETCDCTL, assert_refuses_strangers

PAGE = "reference/stores/etcd.md"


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
