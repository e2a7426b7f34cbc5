"""``distjob doctor --host`` compares the running guests with the host's claims."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from distjob.config import load
from distjob.hypervisor import doctor, probe
from distjob.hypervisor.processes import Process, Processes
from distjob.hypervisor.settings import HostSettings
from distjob.placement.host import Host
from distjob.placement.machines import Identity


@pytest.fixture(autouse=True)
def no_processes(monkeypatch):
    monkeypatch.setattr(Processes, "living", lambda _: [])


def test_forgotten_guest_is_a_danger_unless_it_starts_or_stops(connect, monkeypatch, tmp_path):
    listings = (["fine", "forgotten", last] for last in ("stops", "starts"))
    monkeypatch.setattr(Processes, "living", lambda _: [Process(7, n, n) for n in next(listings)])
    monkeypatch.setattr(doctor, "_START_SECONDS", 0)
    monkeypatch.setattr(doctor, "connect", connect)
    monkeypatch.setattr(probe, "system_daemon", lambda: nullcontext("connection"))
    monkeypatch.setattr(probe, "running_guests", lambda _: {"fine": "fine"})
    settings = HostSettings({"DISTJOB_HOST": "b", "DISTJOB_HOOK_STATE": str(tmp_path)})
    found = doctor.check_claims(settings, load({"backend": "memory"}))
    [finding] = [each for each in found if "kill 7" in each.what]
    assert (finding.level, "'forgotten'" in finding.what) == ("danger", True)


def test_missing_and_second_claims_are_reported_unless_the_guest_starts_or_stops(
    connect, jobs, monkeypatch, tmp_path
):
    for host, vm in ("b", "fine"), ("a", "unclaimed"), ("a", "twice"), ("b", "twice"):
        Host(jobs, host).confirm(vm, vm)
    listings = (["fine", "unclaimed", "twice", last] for last in ("stops", "starts"))
    monkeypatch.setattr(doctor, "connect", connect)
    monkeypatch.setattr(probe, "system_daemon", lambda: nullcontext("connection"))
    monkeypatch.setattr(probe, "running_guests", lambda _: {vm: vm for vm in next(listings)})
    settings = HostSettings({"DISTJOB_HOST": "b", "DISTJOB_HOOK_STATE": str(tmp_path)})
    found = doctor.check_claims(settings, load({"backend": "memory"}))
    assert [each.what for each in found] == [
        "other hosts cannot see this store",
        "guest 'unclaimed' runs without a claim",
        "guest 'twice' is on the hosts 'a' and 'b'",
        "host 'b' has claims on 2 of its 3 running guests",
    ]


@pytest.mark.parametrize("conn", ["connection", None])
def test_another_machine_with_the_same_name_is_a_danger(conn, connect, jobs, monkeypatch, tmp_path):
    Host(jobs, Identity("a", "os:1")).start("vm", "web")
    monkeypatch.setattr(doctor, "connect", connect)
    monkeypatch.setattr(doctor, "identify", lambda _: Identity("a", "os:2"))
    monkeypatch.setattr(probe, "system_daemon", lambda: nullcontext(conn))
    monkeypatch.setattr(probe, "running_guests", lambda _: {})
    settings = HostSettings({"DISTJOB_HOOK_STATE": str(tmp_path)})
    found = doctor.check_claims(settings, load({"backend": "memory"}))
    assert [each.level for each in found if "another machine named 'a'" in each.what] == ["danger"]


@pytest.mark.parametrize(("is_enforcing", "level"), [(True, "danger"), (False, "warning")])
def test_unreachable_daemon_is_a_danger_under_selinux(monkeypatch, is_enforcing, level):
    monkeypatch.setattr(probe, "system_daemon", nullcontext)
    monkeypatch.setattr(doctor.selinux, "is_enforcing", lambda: is_enforcing)
    assert doctor._check_daemon().level == level
