"""The shell script that libvirt runs as its hook, with a stub in place of the command."""

from __future__ import annotations

import os
import subprocess

import pytest

from distjob.hypervisor.files import DATA


@pytest.fixture
def launch(tmp_path):
    """Provide a function that returns whether libvirt may proceed, and the command's output."""
    (tmp_path / "qemu.d").mkdir()
    (launcher := tmp_path / "qemu.d/distjob").symlink_to(DATA / "distjob-hook")
    environment = {"PATH": os.environ["PATH"], "DISTJOB": "sh", "DISTJOB_HOOK_STATE": "state"}

    def launch(operation, command="echo called; exit 10", settings=""):
        (tmp_path / "libvirt").write_text(command)  # the launcher runs "$DISTJOB libvirt ..."
        (tmp_path / "distjob.conf").write_text(settings)
        result = subprocess.run(
            ["sh", launcher, "web", operation, "begin", "-"],
            input="<domain/>",
            env=environment,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )
        return result.returncode == 0, result.stdout.strip()

    return launch


@pytest.mark.parametrize("code", [10, 11, 0, 1, 125, 137])
def test_only_the_verdict_allows_a_start_and_nothing_fails_a_reconnect(launch, code):
    assert launch("prepare", f"exit {code}", "DISTJOB_HOOK_NO_STORE=allow")[0] == (code == 10)
    assert launch("reconnect", f"exit {code}")[0]


def test_line_of_the_settings_that_fails_refuses_a_start_but_no_reconnect(launch):
    assert launch("prepare", settings="DISTJOB_HOST: a") == (False, "")
    assert launch("reconnect", settings="DISTJOB_HOST: a") == (True, "")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("DISTJOB_HOOK_REQUIRE_JOB=no", ["migrate", "prepare", "reconnect", "release"]),
        ("DISTJOB_HOOK_PLACEMENT=no", ["prepare"]),
        ("DISTJOB_HOOK_PLACEMENT=no DISTJOB_HOOK_REQUIRE_JOB=no", []),
    ],
)
def test_command_runs_for_each_operation_that_has_a_check(launch, settings, expected):
    operations = "migrate", "prepare", "reconnect", "release", "started"
    assert [each for each in operations if launch(each, settings=settings)[1]] == expected


@pytest.mark.parametrize("operation", ["prepare", "reconnect"])
def test_command_gets_the_settings_the_daemon_and_the_xml(launch, operation):
    _, output = launch(operation, 'echo "$DISTJOB_HOST $4 $(cat)"', "DISTJOB_HOST=b")
    assert output == f"b {os.getpid()} <domain/>"


@pytest.mark.parametrize("settings", ["", "DISTJOB_HOST: a"])
def test_failed_hook_leaves_a_note_until_the_guest_has_started(launch, tmp_path, settings):
    launch("prepare", "exit 1", settings)
    assert "the hook has failed" in (note := tmp_path / "state/kept-off/web.txt").read_text()
    assert launch("started", settings=settings)[0]
    assert (launch("started")[0], note.exists()) == (True, False)


@pytest.mark.third_tier
def test_command_that_keeps_running_is_not_killed(launch):
    command = "for second in $(seq 30); do sleep 1; done; exit 10"
    assert launch("prepare", command, "DISTJOB_HOOK_PATIENCE=0.1")[0]


def test_reconnect_holds_the_lock_of_the_queue(launch):
    assert launch("reconnect", "flock -ns state/reconnect/lock true || echo held")[1] == "held"


@pytest.mark.parametrize(("code", "left"), [(10, ["1-2.xml"]), (11, [])])
def test_failed_reconnect_empties_the_queue(launch, tmp_path, code, left):
    launch("reconnect", f": >state/reconnect/1-2.xml; exit {code}")
    assert [file.name for file in tmp_path.glob("state/reconnect/*.xml")] == left
