"""Test `distjob run` as a replacement for flock and timeout in scripts.

Exit code 70 means that ``run`` stopped the command or its background processes, or that the job was
lost or its end not confirmed. `wait_for_exit` closes stdin, which ends a script's ``cat``.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from distjob._util import clock
from support.cli import process
from support.fixtures.stores import create_namespace
from support.plugins.isolation import TEST_LIBVIRT
from support.run_command import DISTJOB, TIMEOUT, RunHarness, wait_for_exit
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process

CLEANS_UP_ON_SIGTERM = (
    "trap 'echo cleaned; exit 0' TERM; echo ready; while :; do sleep 0.01; done 2> /dev/null"
)


@pytest.fixture(autouse=True)
def long_ttl(harness: RunHarness) -> None:
    """No renewal is due during a test, so a notification cannot depend on one."""
    set_ttl(harness, 3000)


def set_ttl(harness: RunHarness, ttl: float) -> None:
    settings = json.loads(harness.config.read_text())
    harness.config.write_text(json.dumps(settings | {"session": {"ttl": ttl}}))


def start_script(harness: RunHarness, script: str, *options: str) -> subprocess.Popen[str]:
    """Run a shell script under `distjob run`, and wait until it prints "ready"."""
    run = harness.run("sh", "-c", script, options=options, stdin=subprocess.PIPE)
    assert run.stdout.readline() == "ready\n"
    return run


# -- eviction and abort ---------------------------------------------------------------------------


def test_eviction_stops_the_command_before_the_next_renewal(harness: RunHarness) -> None:
    run = start_script(harness, "echo ready; exec sleep 600", "--job", "modify")
    with harness.client() as operator:
        operator.evict("vm", [operator.status("vm").holders[0].ticket])
    code, _, err = wait_for_exit(run)
    assert code == 70
    assert "by force" in err


def test_loss_detected_only_at_the_end_exits_with_70(harness: RunHarness) -> None:
    run = start_script(harness, "echo ready; cat", "--job", "modify")
    with closing(sqlite3.connect(harness.database)) as database, database:
        database.execute("DELETE FROM record")  # the holder gets no notification
    code, _, err = wait_for_exit(run)
    assert code == 70
    assert "the command exited with 0, but the job may have been lost" in err


@pytest.mark.parametrize("vms", [(), ("other",)], ids=["one VM", "two VMs"])
def test_abort_stops_the_command_and_ends_the_job(
    harness: RunHarness, vms: tuple[str, ...]
) -> None:
    run = start_script(harness, CLEANS_UP_ON_SIGTERM, *vms, "--async", "backup")
    with harness.client() as operator:
        operator.abort("vm", reason="the target is full")
        code, out, err = wait_for_exit(run)
        assert operator.list() == []
    assert (code, out) == (70, "cleaned\n")
    assert "to abort (the target is full): stopping the command" in err


def test_kill_after_ends_a_command_that_ignores_an_abort(harness: RunHarness) -> None:
    script = "trap '' TERM; echo ready; exec sleep 600"
    run = start_script(harness, script, "--async", "backup", "--kill-after", "0.05")
    with harness.client() as operator:
        operator.abort("vm")
    assert wait_for_exit(run)[0] == 70


@pytest.mark.parametrize(("when", "code"), [("before", 0), ("during", 70)])
def test_adopt_is_stopped_only_by_a_new_abort(harness: RunHarness, when: str, code: int) -> None:
    script = 'echo ready; [ -n "$DISTJOB_ABORT" ] && exec sleep 0.3; exec sleep 600'
    args = [*DISTJOB, "adopt", "vm", "backup", "--config", str(harness.config), "--"]
    with harness.client() as operator:
        operator.begin_async("vm", "backup").detach()
        if when == "before":
            operator.abort("vm")
        adopt = subprocess.Popen([*args, "sh", "-c", script], stdout=subprocess.PIPE, text=True)
        harness.running.append(adopt)
        assert adopt.stdout.readline() == "ready\n"
        if when == "during":
            operator.abort("vm")
        assert wait_for_exit(adopt)[0] == code
        assert operator.status("vm").idle == (code == 0)


def test_adopt_stops_its_command_at_the_hold_limit_and_detaches(harness: RunHarness) -> None:
    args = [*DISTJOB, "adopt", "vm", "backup", "--config", str(harness.config), "--hold", "0.5"]
    with harness.client() as operator:
        operator.begin_async("vm", "backup").detach()
        adopt = subprocess.Popen([*args, "--", "sh", "-c", "trap 'exit 0' TERM; sleep 600 & wait"])
        harness.running.append(adopt)
        assert wait_for_exit(adopt)[0] == 70
        assert operator.status("vm").long.left == "detached"


# -- background processes -------------------------------------------------------------------------


@pytest.mark.parametrize("detach", ["", "setsid"])
def test_job_is_held_until_background_work_is_done(harness: RunHarness, detach: str) -> None:
    script = f"exec 3<&0; {detach} sh -c 'cat <&3; echo written' & echo ready"
    run = start_script(harness, script, "--job", "modify", "-v")
    assert any("--leave-running" in line for line in run.stderr)
    with harness.client() as other:
        assert other.try_begin("vm", "modify") is None
    assert wait_for_exit(run)[:2] == (0, "written\n")


@pytest.mark.parametrize("own_session", [True, False])
def test_process_without_inherited_files_is_awaited_unless_it_left_the_session(
    harness, own_session
):
    child = f"['sh', '-c', 'cat; echo done'], close_fds=True, start_new_session={own_session}"
    program = f"import subprocess; subprocess.Popen({child}); print('ready')"
    script = shlex.join([sys.executable, "-c", program])
    run = start_script(harness, script, "--job", "modify", *(() if own_session else ("-v",)))
    if own_session:
        assert run.wait(TIMEOUT) == 0
    else:
        assert any("--leave-running" in line for line in run.stderr)
    with harness.client() as other:
        assert other.status("vm").idle == own_session
    code, output, errors = wait_for_exit(run)
    assert (code, output) == (0, "done\n")
    assert not (own_session and errors)


def test_sigterm_during_background_work_exits_with_70(harness: RunHarness) -> None:
    run = start_script(harness, "sleep 600 & echo ready", "--job", "modify", "-v")
    assert any("background" in line for line in run.stderr)
    run.send_signal(signal.SIGTERM)
    assert wait_for_exit(run)[0] == 70


@pytest.mark.third_tier
def test_successful_run_prints_nothing_about_background_work(harness: RunHarness) -> None:
    assert wait_for_exit(harness.run("sh", "-c", "sleep 2 &")) == (0, "", "")


def test_hold_also_limits_background_work(harness: RunHarness) -> None:
    run = harness.run("sh", "-c", "sleep 600 &", options=("--job", "modify", "--hold", "0.2"))
    assert wait_for_exit(run)[0] == 70


def test_leave_running_ends_the_job_and_keeps_the_daemon(harness: RunHarness) -> None:
    script = "exec 3<&0; setsid sh -c 'cat <&3; echo survived' & echo ready"
    run = start_script(harness, script, "--job", "modify", "--leave-running")
    assert run.wait(TIMEOUT) == 0
    with harness.client() as other:
        assert other.list() == []
    assert wait_for_exit(run) == (0, "survived\n", "")


# -- inherited files and environment --------------------------------------------------------------


def test_command_inherits_open_files(harness: RunHarness) -> None:
    wrapper = ("sh", "-c", 'exec "$@" 7>&1', "sh")
    assert wait_for_exit(harness.run("sh", "-c", "echo seven >&7", wrapper=wrapper)) == (
        0,
        "seven\n",
        "",
    )


def test_script_without_an_interpreter_line_runs_in_sh(harness: RunHarness) -> None:
    script = harness.folder / "script"
    script.write_text('echo "$1"\n')
    script.chmod(0o755)
    assert wait_for_exit(harness.run(str(script), "a b")) == (0, "a b\n", "")


@pytest.mark.parametrize("locale", [(), ("LC_CTYPE=C",)], ids=["unset", "C"])
def test_command_keeps_the_c_locale(harness: RunHarness, locale: tuple[str, ...]) -> None:
    libvirt = map("=".join, TEST_LIBVIRT.items())
    wrapper = ("env", "-i", f"PATH={os.environ['PATH']}", *libvirt, *locale)
    _, out, _ = wait_for_exit(harness.run("env", wrapper=wrapper))
    assert tuple(line for line in out.splitlines() if line.startswith("LC_")) == locale


# -- outages --------------------------------------------------------------------------------------


def test_command_survives_an_outage_that_begins_just_before_a_renewal(harness: RunHarness) -> None:
    ttl = 20
    set_ttl(harness, ttl)
    run = start_script(harness, "echo ready; cat", "--job", "modify")
    with closing(sqlite3.connect(harness.database, isolation_level=None)) as database:

        def expires() -> float:
            return database.execute("SELECT deadline FROM session").fetchone()[0]

        # Wait until 0.29 TTL after a renewal, and then block all writes for 0.45 TTL.
        harness.pause.wait(expires() - 0.71 * ttl - clock.monotonic())
        database.execute("BEGIN IMMEDIATE")
        before = expires()
        harness.pause.wait(0.45 * ttl)
        database.execute("ROLLBACK")
        harness.until(lambda: run.poll() is not None or expires() > before)
    assert wait_for_exit(run)[0] == 0


def test_unconfirmed_end_exits_with_70(harness: RunHarness) -> None:
    set_ttl(harness, 6)
    run = start_script(harness, "echo ready; cat", "--job", "modify")
    harness.database.rename(harness.folder / "away")
    assert wait_for_exit(run)[0] == 70


# -- cron -----------------------------------------------------------------------------------------


@pytest.fixture
def volatile_redis(tmp_path):
    """Provide a server without an append-only file, which controllers warn about."""
    server = redis_process(process_plan("redis"), tmp_path, "--appendonly", "no")
    try:
        server.wait_until_ready()
        yield server
    finally:
        server.kill()


@pytest.mark.parametrize(
    ("options", "program", "warns"),
    [((), "true", False), ((), "false", True), (("-v",), "true", True)],
)
def test_warning_about_the_store_is_printed_only_on_failure_or_with_v(
    volatile_redis, options, program, warns
):
    url = create_namespace(volatile_redis.url)
    args = ("run", "vm", "--job", "modify", "--store", url, *options, "--", program)
    result = process(*args, capture_output=True)
    assert (result.returncode, result.stdout) == (program == "false", "")
    assert "append-only" in result.stderr if warns else result.stderr == ""
