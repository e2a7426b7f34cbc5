"""Commands resolve a guest's libvirt name to its UUID, and always hold the name as given."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import uuid
from functools import partial
from pathlib import Path

import click
import pytest

from distjob import AsyncJob, BackendUnavailable, Client, JobTimeout, StaleToken
from distjob.cli.libvirt.command import idle_host_of
from distjob.cli.names import resolve, resolve_for_begin
from distjob.fencing import Guard
from distjob.placement import twins, virsh
from distjob.placement.host import Host
from distjob.placement.twins import begin_async_jobs
from distjob.rules.shards import shard_of
from support.accepted import store_job
from support.cli import invoke, process, python
from support.servers import require_libvirt
from support.shards import Shards, sharded_client

UUID = "11111111-1111-1111-1111-111111111111"
OTHER = "22222222-2222-2222-2222-222222222222"
TEST_DOMAIN = "6695eb01-f6a4-8304-79aa-97f2502e193f"
"""The UUID of the domain ``test`` in libvirt's test driver."""


@pytest.fixture(autouse=True)
def settings(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))


@pytest.fixture
def host(client: Client) -> Host:
    """Provide a host that runs the guest web-1."""
    host = Host(client, "host-a")
    host.start(UUID, "web-1")
    return host


def busy(client: Client) -> list[str]:
    return [status.vm for status in client.list()]


def leave_only_the_name(client: Client, name: str) -> None:
    """Store the job on a guest's name, as it remains if a discard fails after the UUID's job."""
    labels = {name: twins.resolve_for_begin(client, [name])[name]}
    options = {"orphaning": labels, "api": "", "wait": 0}
    begin_async_jobs(client, labels, AsyncJob.MAINTENANCE, **options)[name].detach()


@pytest.mark.parametrize("vm", ["web-1", UUID])
def test_a_hold_by_name_holds_name_and_uuid_and_one_discard_ends_both(client, host, vm) -> None:
    result = invoke("hold", "web-1", "--reason", "new disk")
    assert (result.exit_code, result.stderr, UUID in result.stdout) == (0, "", True)
    assert busy(client) == [UUID, "web-1"]
    assert all(status.long.on_hold for status in client.list())
    host.release(UUID)
    assert invoke("discard", vm).exit_code == 0
    assert busy(client) == []


def test_adopt_ends_a_hold_by_name_on_both_name_and_uuid(client: Client, host: Host) -> None:
    invoke("hold", "web-1", "--reason", "new disk")
    assert process("adopt", "web-1", "maintenance", "--", "true").returncode == 0
    assert busy(client) == []


@pytest.mark.second_tier
@pytest.mark.parametrize("command", [["false"], ["sh", "-c", "kill -KILL $$"]], ids=str)
def test_failed_adopt_keeps_name_and_uuid_locked_until_one_discard(client, host, command) -> None:
    invoke("hold", "web-1", "--reason", "new disk")
    assert process("adopt", "web-1", "maintenance", "--", *command, capture_output=True).returncode
    assert busy(client) == [UUID, "web-1"]
    assert (invoke("discard", "web-1").exit_code, busy(client)) == (0, [])


TWIN_IS_UNREACHABLE = f"""
import sys
from distjob import BackendUnavailable
from distjob.cli import main
from distjob.placement import twin_jobs

def status(state, name, read=twin_jobs.status):
    if name == "web-1":
        raise BackendUnavailable("no answer")
    return read(state, name)

twin_jobs.status = status
sys.argv[1:] = [ARGUMENTS[0], {UUID!r}, *ARGUMENTS[1:]]
main()
"""


@pytest.mark.parametrize(
    ("arguments", "code"), [(["adopt", "maintenance", "--", "true"], 0), (["discard"], 75)]
)
def test_outage_after_the_end_of_a_job_is_reported_only_for_its_twin(client, host, arguments, code):
    invoke("hold", "web-1", "--reason", "new disk")
    result = python(f"ARGUMENTS = {arguments!r}{TWIN_IS_UNREACHABLE}")
    assert (result.returncode, busy(client)) == (code, ["web-1"]), result.stderr
    assert "has ended, but its job on VM 'web-1' may remain" in result.stderr
    assert "may have been lost" not in result.stderr


def test_discard_leaves_a_separate_hold_on_the_name(client: Client, host: Host) -> None:
    labels = {UUID: twins.resolve_for_begin(client, ["web-1"])[UUID]}
    options = {"orphaning": labels, "api": "", "wait": 0}
    begin_async_jobs(client, labels, AsyncJob.MAINTENANCE, **options)[UUID].detach()
    invoke("hold", "web-1", "--literal", "--reason", "other work")
    assert invoke("discard", UUID).exit_code == 0
    assert busy(client) == ["web-1"]


def test_the_rest_of_a_hold_is_discarded_while_the_guest_is_busy(client, host) -> None:
    leave_only_the_name(client, "web-1")
    with client.begin(UUID, "modify"):
        assert invoke("discard", "web-1").exit_code == 0
    assert busy(client) == []


def test_the_rest_of_a_hold_is_discarded_while_the_next_command_has_the_uuid(client, host) -> None:
    leave_only_the_name(client, "web-1")
    with client.begin_async(
        UUID, "backup", labels=twins.resolve_for_begin(client, ["web-1"])[UUID]
    ):
        assert (invoke("discard", "web-1").exit_code, busy(client)) == (0, [UUID])


@pytest.mark.parametrize(("vm", "of"), [("web-1", "web-1"), ("web-1", UUID), (UUID, UUID)])
@pytest.mark.parametrize("command", ["discard", "evict --yes"])
def test_the_ticket_of_either_job_frees_both_names(client, host, command, vm, of) -> None:
    invoke("hold", "web-1", "--reason", "new disk")
    result = invoke(*command.split(), vm, "--ticket", client.status(of).long.ticket)
    assert (result.exit_code, busy(client)) == (0, []), result.output


@pytest.mark.parametrize("taken", ["web-1", UUID])
@pytest.mark.parametrize(
    "command",
    [
        ("hold", "--reason", "new disk"),
        ("run", "--job", "modify", "--", "true"),
        ("run", "--async", "migration-out", "--", "true"),
    ],
    ids=["hold", "sync", "async"],
)
def test_a_job_on_either_name_or_uuid_blocks_a_command(client, host, taken, command) -> None:
    with client.begin(taken, "modify"):
        result = invoke(command[0], "web-1", "--wait", "0", *command[1:])
        assert result.exit_code == 75, result.output
    assert busy(client) == []


def test_a_name_that_stops_resolving_still_gives_one_lock(client: Client) -> None:
    with click.Context(click.Command("run")):
        with client.begin(UUID, "query", labels={"name": "web-1"}):
            first = resolve_for_begin(client, ["web-1"])
        second = resolve_for_begin(client, ["web-1"])
    assert (list(first), list(second)) == (["web-1", UUID], ["web-1"])


def test_async_jobs_begin_in_the_order_of_begin_many(client: Client) -> None:
    labels: dict[str, dict[str, str]] = {"web-1": {}, UUID: {}}
    with client.begin("web-1", "modify"), client.begin(UUID, "modify"):
        with pytest.raises(JobTimeout) as caught:
            begin_async_jobs(client, labels, AsyncJob.BACKUP, orphaning=[], api="", wait=0)
        assert caught.value.vm == UUID


def test_a_hold_of_an_unknown_name_says_so_only_if_there_are_placements(client) -> None:
    assert invoke("hold", "db-1", "--reason", "new disk").stderr == ""
    Host(client, "host-a").start(UUID, "web-1")
    result = invoke("hold", "db-2", "--reason", "new disk")
    assert (result.exit_code, "runs a guest named 'db-2'" in result.stderr) == (0, True)


@pytest.mark.parametrize("command", ["status", "ls"])
def test_the_label_of_a_job_resolves_a_name_for_display(client: Client, command: str) -> None:
    lease = client.begin_async(UUID, "backup", labels={"name": 'web "1"'})
    result = invoke(command, 'web "1"')
    assert (result.exit_code, "async backup" in result.stdout) == (0, True), result.output
    lease._drop()


@pytest.mark.second_tier
def test_run_holds_name_and_uuid_and_describes_the_job_on_the_uuid(client, host) -> None:
    script = 'echo "$DISTJOB_COUNT $DISTJOB_VM_1 $DISTJOB_VM_2"; "$0" -m distjob ls --json'
    arguments = ("web-1", "plain", "--job", "modify", "--", "sh", "-c", script, sys.executable)
    result = process("run", *arguments, capture_output=True)
    first, _, status = result.stdout.partition("\n")
    assert (first, result.stderr) == (f"2 {UUID} plain", "")
    for text in ('"name": "web-1"', '"vm": "web-1"', f'"vm": "{UUID}"'):
        assert text in status
    assert busy(client) == []


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("options", "script", "code", "left"),
    [
        ("--async migration-out", "true", 0, []),
        ("--async migration-out", "kill -KILL $$", 137, [UUID]),
        ("--async migration-out", "exit 1", 1, [UUID]),
        ("--async migration-out", "exit 127", 127, []),
        ("--async migration-out --on-owner-loss orphan", "exit 1", 1, [UUID]),
        ("--async migration-out --on-owner-loss release", "exit 1", 1, []),
        ("--job modify", "kill -KILL $$", 137, []),
    ],
)
def test_run_leaves_an_orphan_only_on_the_uuid(client, host, options, script, code, left) -> None:
    arguments = ("web-1", *options.split(), "--", "sh", "-c", script)
    assert process("run", *arguments, capture_output=True).returncode == code
    assert busy(client) == left


def test_a_name_means_the_guest_while_it_has_only_a_twin(client: Client, host: Host) -> None:
    invoke("hold", "web-1", "--reason", "new disk")
    with click.Context(click.Command("status")):
        assert resolve(client, "web-1") == UUID
        with client.begin("web-1", "query"):
            assert resolve(client, "web-1") == "web-1"


def test_a_guest_given_by_both_name_and_uuid_is_held_once(client: Client, host: Host) -> None:
    with click.Context(click.Command("run")):
        assert list(resolve_for_begin(client, [UUID, "web-1"])) == [UUID, "web-1"]


def test_the_name_of_two_guests_is_an_error_that_lists_both(client: Client, host: Host) -> None:
    Host(client, "host-b").start(OTHER, "web-1")
    result = invoke("hold", "web-1", "--reason", "new disk")
    assert result.exit_code == 2
    assert f"'web-1' is ambiguous: it is the name of the guests {UUID}, {OTHER}" in result.stderr
    assert busy(client) == []


def test_a_name_that_is_no_guests_is_used_as_it_is(client: Client, host: Host) -> None:
    with client.begin(OTHER, "query", api="db"), client.begin("vm", "query", labels={"name": "db"}):
        assert invoke("hold", "db", "--reason", "new disk").exit_code == 0
    assert busy(client) == ["db"]


def test_a_busy_vm_with_a_guests_name_takes_precedence_in_discard(client, host) -> None:
    assert invoke("hold", "web-1", "--literal", "--reason", "new disk").exit_code == 0
    assert busy(client) == ["web-1"]
    result = invoke("hold", "web-1", "--reason", "new disk")
    assert (result.exit_code, "already on hold" in result.stderr) == (1, True)
    assert invoke("discard", "web-1").exit_code == 0
    assert busy(client) == []


def test_a_failed_shard_does_not_stop_commands_on_the_others(capsys) -> None:
    shards = Shards(2)
    shards.dead.add(1 - shard_of("vm", 2))
    with sharded_client(shards.opens) as client, click.Context(click.Command("status")):
        assert resolve(client, "vm") == "vm"
    assert "cannot search all shards" in capsys.readouterr().err


@pytest.mark.parametrize("dead", [0, 1])
def test_a_failed_shard_refuses_only_unknown_names_and_only_with_placements(dead: int) -> None:
    shards = Shards(2)
    shards.dead.add(dead)
    uuids = (str(uuid.UUID(int=number)) for number in range(100))
    guest = next(vm for vm in uuids if shard_of(vm, 2) != dead)
    with sharded_client(shards.opens) as client, click.Context(click.Command("run")):
        assert list(resolve_for_begin(client, ["plain"])) == ["plain"]
        Host(client, "host-a").start(guest, "web-1")
        assert list(resolve_for_begin(client, ["web-1"])) == ["web-1", guest]
        with pytest.raises(BackendUnavailable, match=r"cannot search all shards.*--literal"):
            resolve_for_begin(client, ["web-2"])


@pytest.mark.second_tier
def test_libvirt_resolves_a_name_that_the_store_does_not_know(client, monkeypatch) -> None:
    require_libvirt()
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", "test:///default")
    for name in ("test", "plain"):
        result = invoke("hold", name, "--reason", "new disk")
        assert (result.exit_code, "cannot ask" in result.stderr) == (0, False)
    assert busy(client) == [TEST_DOMAIN, "plain", "test"]


@pytest.mark.second_tier
def test_an_unreachable_libvirt_refuses_a_hold(client, tmp_path, monkeypatch) -> None:
    require_libvirt()
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", f"test://{tmp_path}/missing.xml")
    assert "cannot ask libvirt for a guest named 'test'" in invoke("status", "test").stderr
    result = invoke("hold", "test", "--reason", "new disk")
    assert (result.exit_code, "--literal" in result.stderr, busy(client)) == (75, True, [])
    with client.begin(OTHER, "query", labels={"name": "test"}):  # a label does not replace libvirt
        assert "--literal" in invoke("hold", "test", "--wait", "0", "--reason", "x").stderr


@pytest.mark.parametrize("command", ["retry", "discard", "abort", "evict --all --yes"])
def test_unknown_name_of_a_stopped_guest_gets_advice(client, host, command) -> None:
    store_job(client, UUID, given_up=True)
    assert "give its UUID" not in invoke(*command.split(), "web-2").stderr
    host.release(UUID)
    result = invoke(*command.split(), "web-1")
    assert (result.exit_code, "libvirt guest, give its UUID" in result.stderr) == (1, True)
    assert UUID in invoke("ls", "--orphans").stdout


@pytest.mark.parametrize("command", ["discard", "abort", "evict --all --yes"])
def test_name_of_a_busy_guest_without_a_placement_gets_advice(client, command) -> None:
    with client.begin_async(UUID, "backup"):
        result = invoke(*command.split(), "web-1")
    assert (result.exit_code, "give its UUID (see distjob ls)" in result.stderr) == (1, True)


# -- the label "name" -----------------------------------------------------------------------------

CHANGES = ["discard", "abort", "retry", "evict --all --yes", "adopt migration-out -- true"]


def change(command: str, vm: str):
    verb, *rest = command.split()
    if verb == "adopt":
        return process(verb, vm, *rest, capture_output=True)
    return invoke(verb, vm, *rest)


@pytest.mark.parametrize("command", CHANGES)
def test_a_label_selects_no_job_to_change_and_the_error_has_the_uuid(client, command) -> None:
    store_job(client, UUID, labels={"name": "web-2"}, given_up=True)
    before = client.status(UUID).version
    assert f"'{UUID}' has that name in a label" in change(command, "web-2").stderr
    assert client.status(UUID).version == before
    change(command, UUID)
    assert client.status(UUID).version != before


def test_a_query_that_has_followed_a_label_does_not_confirm_it(client: Client) -> None:
    client.begin_async(UUID, "snapshot", labels={"name": "web-2"}).detach()
    labels = twins.resolve_for_begin(client, ["web-2"])
    with client.begin_many(dict.fromkeys(labels, "query"), labels=labels):
        assert invoke("discard", "web-2").exit_code == 1
    assert busy(client) == [UUID]


def test_a_label_neither_hides_nor_replaces_the_guest_of_that_name(client, host) -> None:
    client.begin_async(UUID, "snapshot", labels={"name": "nightly"}).detach()
    client.begin_async(OTHER, "snapshot", labels={"name": "web-1"}).detach()
    assert invoke("ls", UUID, "--columns", "name", "--no-header").stdout == "web-1\n"
    assert invoke("discard", "web-1").exit_code == 0
    assert busy(client) == [OTHER]


@pytest.mark.second_tier
def test_libvirt_takes_precedence_over_a_label(client: Client) -> None:
    require_libvirt()
    client.begin_async(TEST_DOMAIN, "backup").detach()
    client.begin_async(OTHER, "snapshot", labels={"name": "test"}).detach()
    assert invoke("discard", "test").exit_code == 0
    assert busy(client) == [OTHER]


# -- spellings of a UUID --------------------------------------------------------------------------

DIGITS = TEST_DOMAIN.replace("-", "")
SPELLINGS = [
    DIGITS,
    TEST_DOMAIN.replace("-", " "),
    TEST_DOMAIN.upper(),
    f"{{{TEST_DOMAIN}}}",
    f" {TEST_DOMAIN}",
    f"{TEST_DOMAIN}\r\n",
]


@pytest.mark.parametrize("literal", [[], ["--literal"]], ids=["lookup", "literal"])
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_spelling_waits_for_the_canonical_uuid(client, spelling, literal) -> None:
    with client.begin(TEST_DOMAIN, "modify"):
        for command, *rest in ("hold", "--reason", "x"), ("run", "--job", "modify", "--", "true"):
            assert invoke(command, spelling, "--wait", "0", *literal, *rest).exit_code == 75
        assert "modify" in invoke("status", spelling).stdout


@pytest.mark.parametrize("by_spelling", [False, True])
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_hold_has_both_spellings_and_one_discard_ends_it(client, spelling, by_spelling) -> None:
    assert invoke("hold", spelling, "--reason", "new disk").exit_code == 0
    assert {*busy(client)} == {spelling, TEST_DOMAIN}
    assert invoke("discard", spelling if by_spelling else TEST_DOMAIN).exit_code == 0
    assert busy(client) == []


@pytest.mark.second_tier
def test_variables_keep_an_argument_that_may_mean_another_vm(client, host) -> None:
    require_libvirt()
    client.begin_async(OTHER, "snapshot", mask=["query"], labels={"name": "nightly"}).detach()
    expected = {
        "nightly": "nightly",
        "1": "1",  # the id of the test driver's guest
        "3" * 32: "3" * 32,
        UUID.replace("-", ""): UUID,
    }
    assert list(twins.resolve_for_begin(client, [DIGITS]).guests.values()) == [TEST_DOMAIN]
    script = "echo $DISTJOB_VM_1 $DISTJOB_VM_2 $DISTJOB_VM_3 $DISTJOB_VM_4"
    arguments = (*expected, "--job", "query", "--", "sh", "-c", script)
    assert process("run", *arguments, capture_output=True).stdout.split() == [*expected.values()]


@pytest.mark.second_tier
def test_a_guard_refuses_the_fence_of_a_script_after_a_job_on_the_uuid(client, host, tmp_path):
    script = "sh", "-c", "echo $DISTJOB_VM $DISTJOB_FENCE"
    result = process("run", "web-1", "--job", "modify", "--", *script, capture_output=True)
    with Guard(tmp_path / "marks.db", volatile=True) as guard, client.begin(UUID, "modify") as job:
        guard.admit(*result.stdout.split())
        guard.admit(job.vm, job.fence)
        with pytest.raises(StaleToken):
            guard.admit(*result.stdout.split())


@pytest.mark.parametrize("kind", ["maintenance", "migration-out"])
def test_adopt_gets_the_vm_of_the_script_for_digits_of_another_platform(client, kind) -> None:
    vm, script = "3" * 32, ("--", "sh", "-c", "echo $DISTJOB_VM; exit 1")
    options = "--literal", "--async", kind, "--on-owner-loss", "orphan"
    assert process("run", vm, *options, *script, capture_output=True).stdout == f"{vm}\n"
    assert process("adopt", vm, kind, *script, capture_output=True).stdout == f"{vm}\n"
    assert {*busy(client)} == {vm, str(uuid.UUID(vm))}
    assert (invoke("discard", vm).exit_code, busy(client)) == (0, [])


def test_run_refuses_two_other_names_of_one_guest(client, host) -> None:
    result = invoke("run", "web-1", f"{{{UUID}}}", "--job", "modify", "--", "true")
    assert result.exit_code
    assert "give only one of them" in result.stderr


def test_a_stored_job_under_a_spelling_takes_precedence(client: Client) -> None:
    spelling = TEST_DOMAIN.upper()
    options = {"orphaning": [spelling], "api": "", "wait": 0}
    begin_async_jobs(client, {spelling: {}}, AsyncJob.BACKUP, **options)[spelling].detach()
    client.begin_async(TEST_DOMAIN, "backup").detach()
    assert invoke("discard", spelling).exit_code == 0
    assert busy(client) == [TEST_DOMAIN]


@pytest.mark.second_tier
@pytest.mark.parametrize("name", ["web-1", TEST_DOMAIN.upper()])
def test_a_failed_run_keeps_both_names_locked_until_one_discard(client, name) -> None:
    Host(client, "host-a").start(TEST_DOMAIN, "web-1")
    options = "--async", "maintenance", "--on-owner-loss", "orphan"
    result = process("run", name, *options, "--", "false", capture_output=True)
    assert result.stderr.count("stays without an owner") == 1
    assert {*busy(client)} == {name, TEST_DOMAIN}
    assert invoke("discard", name).exit_code == 0
    assert busy(client) == []


# -- the local libvirt ----------------------------------------------------------------------------


@pytest.fixture
def default_daemon(tmp_path, monkeypatch):
    """Provide a function that makes a URI virsh's default, as on a host without the variable."""
    if not (real := shutil.which("virsh")):
        pytest.skip("virsh is not installed")

    def choose(uri: str) -> None:
        (tmp_path / "virsh").write_text(f'#!/bin/sh\nexec {real} --connect "{uri}" "$@"\n')
        (tmp_path / "virsh").chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
        monkeypatch.delenv("LIBVIRT_DEFAULT_URI")
        monkeypatch.setattr(virsh, "DEFINITIONS", tmp_path)

    return choose


@pytest.mark.second_tier
def test_a_stopped_daemon_is_an_error_only_for_a_guest_of_this_host(
    client, default_daemon, tmp_path
) -> None:
    default_daemon("qemu+unix:///system?socket=/nonexistent/sock")
    (tmp_path / "web-1.xml").touch()
    assert (invoke("hold", "web-1", "--reason", "x").exit_code, busy(client)) == (75, [])
    assert invoke("hold", "web-2", "--reason", "x").exit_code == 0


@pytest.mark.second_tier
def test_another_user_than_root_also_asks_the_systems_daemon(default_daemon, tmp_path, monkeypatch):
    # Each URI is replaced, so that no daemon of this machine is asked.
    is_system = "[ x$LIBVIRT_DEFAULT_URI = xqemu:///system ]"
    default_daemon(f"test:///$({is_system} && echo default || echo missing)")
    for user, expected in (0, None), (1000, TEST_DOMAIN):
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        assert virsh.find_guest("test") == (expected and (expected, True))


@pytest.mark.second_tier
def test_a_name_that_is_the_id_of_another_guest_is_an_error(default_daemon, tmp_path) -> None:
    guest = (
        "<domain type='test'><name>{}</name><memory>1</memory><os><type>hvm</type></os></domain>"
    )
    (tmp_path / "node").write_text(f"<node>{guest.format('web-1')}{guest.format(1)}</node>")
    default_daemon(f"test://{tmp_path}/node")
    with pytest.raises(BackendUnavailable, match="also the id of the guest 'web-1'"):
        virsh.find_guest("1")


@pytest.mark.second_tier
def test_the_default_daemon_resolves_a_name(client, default_daemon) -> None:
    default_daemon("test:///default")
    for name in ("2", "a b; list", "é"):
        assert list(twins.resolve_for_begin(client, [name])) == [name]
    assert invoke("hold", "test", "--reason", "new disk").exit_code == 0
    assert busy(client) == [TEST_DOMAIN, "test"]


def define_guest(folder: Path, name: str) -> str:
    """Return the URI of a test driver whose only guest has this name, the id 1, and `UUID`."""
    text = "".join(f"&#{ord(char)};" for char in name)
    (folder / "node").write_text(
        f"<node><domain type='test'><name>{text}</name><uuid>{UUID}</uuid><memory>1</memory>"
        "<os><type>hvm</type></os></domain></node>"
    )
    return f"test://{folder}/node"


GUEST_NAMES = ["77", "--help", " a", "a ", "a\tb", "a\nb", "3" * 32, OTHER, f"{{{OTHER}}}"]
ALIASES = ["1", "+1", "01", f"----{UUID.replace('-', '')}", UUID.replace("-", " ")]


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("name", "argument"),
    [*zip(GUEST_NAMES, GUEST_NAMES, strict=True), *(("a", x) for x in ALIASES)],
)
def test_a_hold_has_the_guest_that_virsh_finds(client, tmp_path, monkeypatch, name, argument):
    if not (program := shutil.which("virsh")):
        pytest.skip("virsh is not installed")
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", uri := define_guest(tmp_path, name))
    info = subprocess.check_output([program, "-c", uri, "dominfo", f"--domain={argument}"])
    assert UUID.encode() in info
    assert invoke("hold", "--reason", "x", "--", argument).exit_code == 0
    assert {*busy(client)} == {argument, UUID}
    assert (invoke("discard", UUID).exit_code, busy(client)) == (0, [])


@pytest.mark.second_tier
@pytest.mark.parametrize(("defined", "found"), [(None, None), (OTHER, None), (UUID, UUID)])
def test_root_asks_the_default_daemon_about_a_uuid_only_if_it_is_another_guests_name(
    default_daemon, tmp_path, monkeypatch, defined, found
) -> None:
    default_daemon(define_guest(tmp_path, OTHER))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(virsh, "SOCKETS", tmp_path)
    if defined:
        (tmp_path / f"{OTHER}.xml").write_text(f"<uuid>{defined}</uuid>")
    assert virsh.guest_named_as_uuid(OTHER) == found


@pytest.mark.second_tier
def test_a_name_works_without_a_default_daemon(client, default_daemon, tmp_path) -> None:
    default_daemon(f"qemu+unix:///system?socket={tmp_path}/missing")
    result = invoke("hold", "vm-42", "--reason", "new disk")
    assert (result.exit_code, result.stderr, busy(client)) == (0, "", ["vm-42"])


@pytest.mark.parametrize("command", ["hold --reason x", "status", "discard"])
@pytest.mark.second_tier
def test_a_daemon_that_hangs_is_an_error(client, default_daemon, monkeypatch, command) -> None:
    monkeypatch.setattr(virsh, "TIMEOUT", 0.3)
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as daemon:
        daemon.bind(f"{folder}/sock")  # tmp_path can be too long for a socket
        daemon.listen()
        default_daemon(f"qemu+unix:///system?socket={folder}/sock")
        result = invoke(*command.split(), "web-1")
        assert (result.exit_code, busy(client)) == (75, [])
        assert "has not answered" in result.stderr
        assert invoke("hold", UUID, "--reason", "x").exit_code == 0


@pytest.mark.second_tier
def test_libvirt_python_answers_without_virsh(tmp_path, monkeypatch) -> None:
    require_libvirt()
    monkeypatch.setenv("PATH", str(tmp_path))
    assert (virsh.find_guest("test").uuid, virsh.find_guest("-web")) == (TEST_DOMAIN, None)
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", f"test://{tmp_path}/missing.xml")
    with pytest.raises(BackendUnavailable, match="failed to connect"):
        virsh.find_guest("test")


VARIABLES = ["VIRSH_DEFAULT_CONNECT_URI", "LIBVIRT_DEFAULT_URI"]
"""In the order of their precedence in virsh."""


@pytest.fixture(params=VARIABLES)
def choose_uri(request, monkeypatch):
    """Provide a function that puts a URI into one of virsh's variables, and empties the other."""
    for variable in VARIABLES:
        monkeypatch.setenv(variable, "")
    return partial(monkeypatch.setenv, request.param)


@pytest.fixture
def without_client(tmp_path, monkeypatch) -> None:
    """Hide the clients, so that no daemon is asked, and move the daemon's folders to tmp_path."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(virsh, "find_spec", lambda _: None)
    monkeypatch.setattr(virsh, "SOCKETS", tmp_path / "run")
    monkeypatch.setattr(virsh, "DEFINITIONS", tmp_path / "etc" / "qemu")


@pytest.mark.parametrize(
    ("uri", "folder"),
    [
        ("test:///default", ""),
        ("qemu:///session", ""),
        ("qemu+ssh://host-a/system", ""),
        ("qemu:///system", "run"),
        ("qemu:///system", "etc/qemu"),
        ("qemu:///system?socket=/nonexistent/sock", "etc/qemu/test.xml"),
    ],
)
def test_a_chosen_daemon_that_may_exist_must_answer(
    choose_uri, without_client, tmp_path, uri, folder
) -> None:
    choose_uri(uri)
    (tmp_path / folder).mkdir(parents=True, exist_ok=True)
    with pytest.raises(BackendUnavailable, match="neither virsh nor libvirt-python"):
        virsh.find_guest("test")


def test_the_systems_uri_is_ignored_only_if_its_folders_are_known_to_be_missing(
    choose_uri, without_client, tmp_path
) -> None:
    choose_uri("qemu:///system")
    assert virsh.find_guest("test") is None
    (tmp_path / "etc").symlink_to("etc")  # unlike a permission, this loop also stops root
    with pytest.raises(BackendUnavailable):
        virsh.find_guest("test")


@pytest.mark.second_tier
@pytest.mark.parametrize("daemon", ["never ran", "removed its socket", "left its socket"])
def test_a_hold_is_refused_only_if_the_chosen_daemon_has_stopped(client, choose_uri, daemon):
    require_libvirt()
    with tempfile.TemporaryDirectory() as parent, socket.socket(socket.AF_UNIX) as stale:
        path = Path(parent, "libvirt", "sock")  # tmp_path can be too long for a socket
        choose_uri(f"qemu:///system?socket={path}")
        if daemon != "never ran":
            path.parent.mkdir()
        if daemon == "left its socket":
            stale.bind(str(path))
        code = invoke("hold", "vm-42", "--reason", "x").exit_code
    assert (code, busy(client)) == ((0, ["vm-42"]) if daemon == "never ran" else (75, []))


@pytest.mark.second_tier
def test_the_variable_of_virsh_takes_precedence_for_a_name_and_a_source(tmp_path, monkeypatch):
    require_libvirt()
    monkeypatch.setenv("VIRSH_DEFAULT_CONNECT_URI", "test:///default")
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", f"test://{tmp_path}/missing.xml")
    assert virsh.find_guest("test").uuid == TEST_DOMAIN
    assert idle_host_of(TEST_DOMAIN) is not None


def test_doctor_reports_a_stored_job_that_only_has_a_misspelled_uuid(client) -> None:
    assert invoke("hold", TEST_DOMAIN.upper(), "--reason", "x").exit_code == 0
    assert "do not exclude" not in invoke("doctor").stdout
    client.discard(TEST_DOMAIN)
    leave_only_the_name(client, TEST_DOMAIN.upper())
    result = invoke("doctor")
    assert (result.exit_code, f"{TEST_DOMAIN.upper()!r} do not exclude" in result.stdout) == (
        1,
        True,
    )


@pytest.mark.parametrize("command", ["ls --columns last_error", "status vm --json", "ls --json"])
def test_error_that_was_stored_with_a_password_is_shown_without_it(client, command) -> None:
    store_job(client, "vm", error="E: postgres://u:hunter2@db", last_error="E: password=hunter2")
    output = invoke(*command.split()).stdout
    assert ("u:***@db" in output, "hunter2" in output) == (True, False)
