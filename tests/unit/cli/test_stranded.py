"""``sync`` resumes or reports stranded guests, and removes the markers of superseded copies."""

from __future__ import annotations

import json
import os
from contextlib import nullcontext
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from distjob.errors import BackendUnavailable
from distjob.hypervisor import driver_files
from distjob.hypervisor.markers import Markers
from distjob.placement import tokens
from distjob.placement.host import Host
from distjob.placement.rules import Token
from support.cli import invoke
from support.servers import require_libvirt

pytestmark = pytest.mark.second_tier

VM, OTHER = (f"{digit * 8}-1111-1111-1111-111111111111" for digit in "12")
REMEDY = f"distjob placement release {VM} --host b --powered-off"
RUNNING, BY_USER, MIGRATION = [1, 1], [3, 1], [3, 2]
OWN, ACCEPTED, TAKEN = Token("a", "1"), Token("b", "accepted.1.a"), Token("b", "2", ("a",))


class Source:
    """Host a, with real markers and a fake libvirt. The test's process stands for each QEMU."""

    def __init__(self, client, folder):
        self.error = require_libvirt().libvirtError("refused")
        self.client, self.host = client, Host(client, "a", "system")
        self.markers, self.domains = Markers(folder / "agent"), []
        self.markers.folder.mkdir()
        self.conn = Mock(listAllDomains=lambda *_: self.domains, getURI=lambda: "qemu:///system")

    def add(self, hosts="a", token=OWN, marker="source.1", state=MIGRATION, vm=VM):
        domain = Mock(UUIDString=lambda: vm, jobStats=dict, jobInfo=lambda: [0])
        domain.name.return_value, domain.state.return_value = "web", state
        self.domains.append(domain)
        self.mark(marker, vm)
        for name in hosts:
            Host(self.client, name, "system").start(vm, "web", incoming=name != hosts[0])
        self.host._update(vm, lambda old: replace(old, token=token))
        return domain

    def mark(self, text, vm=VM):
        (self.markers.folder / f"{self.markers.key_of(vm, os.getpid())}.marker").write_text(text)

    def sync(self):
        report = import_module("distjob.libvirt._sync.placement").sync(
            self.host, self.conn, self.markers
        )
        return [name for name, found in vars(report).items() for _ in found]


@pytest.fixture
def source(client, config, tmp_path, monkeypatch):
    source = Source(client, tmp_path)
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    monkeypatch.setattr("distjob.libvirt._sync.placement.RELEASE_DELAYS", ())
    return source


@pytest.fixture
def command(source, config, tmp_path, monkeypatch):
    """Return a function that runs the command, and returns its result and its metrics."""
    (tmp_path / "qemu.conf").write_text('lock_manager = "distjob"\n')
    (tmp_path / "qemu-distjob.conf").write_text(f'socket = "{tmp_path}/agent"\n')
    (settings := tmp_path / "distjob.conf").write_text(f"DISTJOB_CONFIG={config}\nDISTJOB_HOST=a\n")
    monkeypatch.setattr(driver_files, "LIBVIRT", tmp_path)
    monkeypatch.setattr(
        "distjob.cli.libvirt.command._open_libvirt", lambda _: nullcontext(source.conn)
    )
    monkeypatch.setattr("distjob.cli.libvirt.command.living_at", lambda *_: [])
    monkeypatch.setattr("distjob.libvirt._long.orphans.reconcile_host", lambda *_: [])

    def run():
        file = tmp_path / "metrics"
        result = invoke("libvirt", "sync", "--hook-settings", settings, "--metrics-file", file)
        return result, file.read_text()

    return run


def states():
    return [line.split()[-1] for line in invoke("placement", "ls").stdout.splitlines()[1:]]


@pytest.mark.parametrize("reason", [0, 2, 5, 14])
def test_source_with_the_only_claim_and_the_token_is_resumed(source, reason):
    domain = source.add(state=[3, reason])
    assert (source.sync(), domain.resume.call_count) == (["resumed"], 1)


@pytest.mark.parametrize(
    "guest",
    [
        *({"marker": marker} for marker in ("new", "offer.1", "pause.1", "ask", "")),
        *({"state": state} for state in (RUNNING, BY_USER, [3, 12], [3, 13])),
    ],
    ids=str,
)
def test_guest_that_is_not_stranded_is_left_alone(source, guest):
    domain = source.add(**guest)
    assert (source.sync(), domain.resume.called, states()) == ([], False, ["active"])


@pytest.mark.parametrize("sign", ["job", "error", "resumed", "ended", "marked", "no driver"])
def test_source_is_left_alone_without_current_evidence(source, sign):
    domain = source.add()
    target, name, value = {
        "job": (domain, "jobInfo", lambda: [2]),
        "error": (domain, "jobInfo", Mock(side_effect=source.error)),
        "resumed": (domain, "state", Mock(side_effect=[MIGRATION, RUNNING])),
        "ended": (source.markers, "is_alive", lambda _: False),
        "marked": (domain, "jobInfo", lambda: source.mark("pause.1") or [0]),
        "no driver": (source, "markers", None),
    }[sign]
    setattr(target, name, value)
    assert (source.sync(), domain.resume.called) == ([], False)


def test_claim_of_another_daemon_resumes_nothing(source):
    source.add()
    source.host.daemon = "session"
    assert source.sync() == ["duplicated"]


@pytest.mark.parametrize(
    ("hosts", "token", "shown"),
    [
        ("ab", ACCEPTED, ["stranded", "migrating"]),
        ("ab", OWN, ["stranded", "migrating"]),
        ("ab", None, ["stranded", "migrating"]),
        ("ab", TAKEN, ["outdated", "migrating"]),
        ("a", ACCEPTED, ["stranded"]),
        ("a", TAKEN, ["outdated"]),
    ],
)
def test_stranded_guest_is_shown_until_its_remedy_is_applied(source, hosts, token, shown):
    domain = source.add(hosts, token, state=[3, 0])
    assert (source.sync(), domain.resume.called, states()) == (["stranded"], False, shown)
    assert REMEDY in invoke("placement", "show", VM).stderr
    [conflict] = json.loads(invoke("ls", "--json").stdout)["conflicts"]
    assert ("stranded" in conflict["message"], REMEDY in conflict["message"]) == (True, True)
    invoke(*REMEDY.split()[1:])
    assert source.sync() == ["resumed" if token == OWN else "stranded"]
    assert token == OWN or f"virsh resume {VM}" in invoke("ls").stderr


def test_source_whose_target_had_no_driver_is_not_resumed(source):
    source.add("a", Token("a", "offer.1"))
    assert source.sync() == ["stranded"]


def test_source_beside_a_target_that_runs_the_guest_is_a_leftover(source, client):
    source.add("ab", TAKEN)
    Host(client, "b").confirm_if_unchanged(client.placement(VM), "web", migrating=False)
    assert (source.sync(), states()) == (["stranded"], ["outdated", "active"])
    assert "runs on host 'b'" in invoke("ls").stderr
    for listing in invoke("ls"), invoke("placement", "ls"):
        assert "only if virsh domstate --reason shows another one running" in listing.stderr


def test_outdated_only_copy_is_reported_without_a_marker(source):
    source.add("a", TAKEN, marker="", state=BY_USER)
    assert source.sync() == ["stranded"]
    message = invoke("ls").stderr
    assert (REMEDY in message, "destroy" in message.lower()) == (True, False)


@pytest.mark.parametrize("token", [TAKEN, Token("b", "pause.1")])
def test_only_copy_is_freed_from_the_token_of_an_ended_one_once_it_runs(source, client, token):
    domain = source.add("a", token, marker="", state=BY_USER)
    source.sync()
    assert client.placement(VM).token == token
    domain.state.return_value = RUNNING
    assert (source.sync(), client.placement(VM).token) == ([], None)


def test_source_whose_claim_the_store_has_lost_is_not_resumed(source):
    source.add("", None)
    assert (source.sync(), source.sync()) == (["claimed", "stranded"], ["stranded"])
    assert "no record of whether the target has run" in invoke("ls").stderr


def test_flag_is_cleared_by_a_resume_and_by_sync(source, client):
    domain = source.add("ab")
    source.sync()
    old = client.placement(VM)
    new = tokens.take(old, "a", "web", 0, role=tokens.Role.PAUSED, presented="", new_id="3")
    assert (old.claims[0].stranded, new.claims[0].stranded) == (True, False)
    domain.state.return_value = RUNNING
    assert (source.sync(), states()) == (["leftover"], ["active", "leftover"])


def test_sync_without_markers_keeps_the_flag_until_the_guest_runs(source):
    domain = source.add("a", ACCEPTED)
    source.sync()
    invoke(*REMEDY.split()[1:])
    source.markers = None
    assert (source.sync(), states()) == ([], ["stranded"])
    domain.state.return_value = RUNNING
    assert (source.sync(), states()) == ([], ["active"])


def test_guest_that_appears_in_the_last_round_is_left_to_the_next_sync(source, monkeypatch):
    monkeypatch.setattr("distjob.libvirt._sync.placement.MAX_ROUNDS", 1)
    source.add(hosts="b")
    assert source.sync() == []


def test_reconcile_counts_a_refused_source_as_stranded(source):
    assert (
        import_module("distjob.libvirt._long.hosts").state_of(source.add(state=[3, 14]))
        == "stranded"
    )


def test_guest_that_an_operator_pauses_during_the_sync_stays_paused(source):
    source.add().resume = lambda: source.mark("pause.1", OTHER)
    source.add(vm=OTHER)
    assert source.sync() == ["resumed"]


def test_failed_resume_is_reported_and_the_next_guest_is_resumed(source, command):
    source.add().resume.side_effect = source.error
    source.add(vm=OTHER)
    result, _ = command()
    assert (result.exit_code, result.stdout) == (3, f"resumed 'web' ({OTHER})\n")
    assert f"cannot resume guest 'web' ({VM})" in result.stderr
    assert f"({VM}) is stranded on host 'a': its resume is pending" in invoke("ls").stderr


def test_stranded_guest_sets_the_exit_code_and_the_metric(source, command):
    source.add("ab", ACCEPTED)
    result, metrics = command()
    assert (result.exit_code, REMEDY in result.stderr) == (3, True)
    assert "\ndistjob_placement_stranded_guests 1\n" in metrics


@pytest.mark.parametrize("failing", ["connect", "Host.placements"])
def test_outage_changes_only_the_metric_of_stranded_guests(source, command, monkeypatch, failing):
    _, before = command()
    domain = source.add()
    monkeypatch.setattr(
        f"distjob.cli.libvirt.command.{failing}", Mock(side_effect=BackendUnavailable("x"))
    )
    monkeypatch.setattr("distjob.cli.libvirt.command.clock", SimpleNamespace(wall=lambda: 0))
    result, metrics = command()
    assert (result.exit_code, domain.resume.called) == (75, False)
    assert f"({VM}) is stranded" in result.stderr
    assert metrics == before.replace("stranded_guests 0", "stranded_guests 1") != before


def test_markers_need_a_local_daemon_that_selects_the_driver(source, command, tmp_path):
    assert driver_files.markers_of("qemu+unix:///system?socket=/x").folder == source.markers.folder
    for uri in "qemu+ssh://b/system", "qemu://b/system", "qemu+ext:///system", "test:///default":
        assert driver_files.markers_of(uri) is None
    (tmp_path / "qemu.conf").write_text("")
    assert driver_files.markers_of("qemu:///system") is None


@pytest.mark.parametrize(
    ("hosts", "token", "marker", "is_removed"),
    [
        ("b", Token("b", "2"), "pause.1", True),
        ("b", None, "pause.1", True),
        ("ba", Token("b", "2"), "run", True),
        ("ab", TAKEN, "source.1", False),
        ("ba", Token("b", "2"), "new", False),
        ("ba", Token("a", "accepted.1.b"), "offer.1", False),
        ("ab", OWN, "pause.1", False),
        ("", None, "pause.1", False),
    ],
)
def test_marker_is_removed_if_another_host_has_the_guest(source, hosts, token, marker, is_removed):
    source.add(hosts, token, marker, BY_USER)
    assert ("revoked" in source.sync(), not source.markers.keys()) == (is_removed, is_removed)


@pytest.mark.parametrize(
    ("before", "after"), [("new", "offer.1"), ("run", "source.1"), ("run", "")]
)
def test_marker_is_kept_if_its_process_changes_or_ends_after_the_read(source, before, after):
    source.add("ba", Token("b", "offer.1"), before, [3, 11])
    read = source.host.placements

    def placements(also):
        source.mark(after or before)
        source.markers.is_alive = lambda _: bool(after)
        return read(also)

    source.host.placements = placements
    assert (source.sync(), len(source.markers.keys())) == ([], 1)


def test_marker_that_cannot_be_removed_is_reported_once(source):
    source.add("b", Token("b", "2"), "pause.1", BY_USER)
    source.markers.remove = Mock(side_effect=OSError(30, "Read-only file system", "marker"))
    assert source.sync() == ["claimed", "duplicated", "errors"]
