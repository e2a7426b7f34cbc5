"""`distjob run` in the place of flock and timeout: scripts work, and exit code 0 means success."""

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

from distjob import clock
from support.run_command import DISTJOB, PATIENCE, Bench, ended

TRAPS = "trap 'echo cleaned; exit 0' TERM; echo ready; while :; do sleep 0.01; done 2> /dev/null"


@pytest.fixture(autouse=True)
def long_ttl(bench: Bench) -> None:
    """No renewal is due during a test, so a notification cannot depend on one."""
    set_ttl(bench, 3000)


def set_ttl(bench: Bench, ttl: float) -> None:
    settings = json.loads(bench.config.read_text())
    bench.config.write_text(json.dumps(settings | {"session": {"ttl": ttl}}))


def ready(bench: Bench, script: str, *options: str) -> subprocess.Popen[str]:
    run = bench.run("sh", "-c", script, options=options, stdin=subprocess.PIPE)
    assert run.stdout.readline() == "ready\n"
    return run


# -- eviction and abort ---------------------------------------------------------------------------


def test_eviction_stops_the_command_before_the_next_renewal(bench: Bench) -> None:
    run = ready(bench, "echo ready; exec sleep 600", "--job", "modify")
    with bench.client() as operator:
        operator.evict("vm", [operator.status("vm").holders[0].ticket])
    code, _, err = ended(run)
    assert code == 70
    assert "by force" in err


def test_loss_that_shows_only_at_the_end_is_no_success(bench: Bench) -> None:
    run = ready(bench, "echo ready; cat", "--job", "modify")
    with closing(sqlite3.connect(bench.database)) as database, database:
        database.execute("DELETE FROM record")  # the holder gets no notification
    code, _, err = ended(run)
    assert code == 70
    assert "the command exited with 0, but the job may have been lost" in err


@pytest.mark.parametrize("vms", [(), ("other",)], ids=["one VM", "two VMs"])
def test_abort_stops_the_command_and_ends_the_job(bench: Bench, vms: tuple[str, ...]) -> None:
    run = ready(bench, TRAPS, *vms, "--async", "backup")
    with bench.client() as operator:
        operator.abort("vm", reason="the target is full")
        code, out, err = ended(run)
        assert operator.list() == []
    assert (code, out) == (70, "cleaned\n")
    assert "to abort (the target is full): stopping the command" in err


def test_kill_after_ends_a_command_that_ignores_an_abort(bench: Bench) -> None:
    script = "trap '' TERM; echo ready; exec sleep 600"
    run = ready(bench, script, "--async", "backup", "--kill-after", "0.05")
    with bench.client() as operator:
        operator.abort("vm")
    assert ended(run)[0] == 70


@pytest.mark.parametrize(("when", "code"), [("before", 0), ("during", 70)])
def test_adopt_is_stopped_only_by_a_new_abort(bench: Bench, when: str, code: int) -> None:
    script = 'echo ready; [ -n "$DISTJOB_ABORT" ] && exec sleep 0.3; exec sleep 600'
    words = [*DISTJOB, "adopt", "vm", "backup", "--config", str(bench.config), "--"]
    with bench.client() as operator:
        operator.begin_async("vm", "backup").detach()
        if when == "before":
            operator.abort("vm")
        adopt = subprocess.Popen([*words, "sh", "-c", script], stdout=subprocess.PIPE, text=True)
        bench.running.append(adopt)
        assert adopt.stdout.readline() == "ready\n"
        if when == "during":
            operator.abort("vm")
        assert ended(adopt)[0] == code
        assert operator.status("vm").idle == (code == 0)


# -- background processes -------------------------------------------------------------------------


@pytest.mark.parametrize("detach", ["", "setsid"])
def test_job_is_held_until_background_work_is_done(bench: Bench, detach: str) -> None:
    script = f"exec 3<&0; {detach} sh -c 'cat <&3; echo written' & echo ready"
    run = ready(bench, script, "--job", "modify")
    assert "--leave-running" in run.stderr.readline()
    with bench.client() as other:
        assert other.try_begin("vm", "modify") is None
    assert ended(run) == (0, "written\n", "")


@pytest.mark.parametrize("own_session", [True, False])
def test_process_without_inherited_files_is_awaited_unless_it_left_the_session(bench, own_session):
    child = f"['sh', '-c', 'cat; echo done'], close_fds=True, start_new_session={own_session}"
    program = f"import subprocess; subprocess.Popen({child}); print('ready')"
    run = ready(bench, shlex.join([sys.executable, "-c", program]), "--job", "modify")
    if own_session:
        assert run.wait(PATIENCE) == 0
    else:
        assert "--leave-running" in run.stderr.readline()
    with bench.client() as other:
        assert other.status("vm").idle == own_session
    assert ended(run) == (0, "done\n", "")


def test_signal_that_stops_background_work_is_no_success(bench: Bench) -> None:
    run = ready(bench, "sleep 600 & echo ready", "--job", "modify")
    assert "background" in run.stderr.readline()
    run.send_signal(signal.SIGTERM)
    assert ended(run)[0] == 70


def test_hold_also_limits_background_work(bench: Bench) -> None:
    run = bench.run("sh", "-c", "sleep 600 &", options=("--job", "modify", "--hold", "0.2"))
    assert ended(run)[0] == 70


def test_leave_running_ends_the_job_and_keeps_the_daemon(bench: Bench) -> None:
    script = "exec 3<&0; setsid sh -c 'cat <&3; echo survived' & echo ready"
    run = ready(bench, script, "--job", "modify", "--leave-running")
    assert run.wait(PATIENCE) == 0
    with bench.client() as other:
        assert other.list() == []
    assert ended(run) == (0, "survived\n", "")


# -- what the command inherits --------------------------------------------------------------------


def test_command_inherits_open_files(bench: Bench) -> None:
    through = ("sh", "-c", 'exec "$@" 7>&1', "sh")
    assert ended(bench.run("sh", "-c", "echo seven >&7", through=through)) == (0, "seven\n", "")


def test_script_without_an_interpreter_line_runs_in_sh(bench: Bench) -> None:
    script = bench.folder / "script"
    script.write_text('echo "$1"\n')
    script.chmod(0o755)
    assert ended(bench.run(str(script), "a b")) == (0, "a b\n", "")


@pytest.mark.parametrize("locale", [(), ("LC_CTYPE=C",)], ids=["unset", "C"])
def test_command_keeps_the_c_locale(bench: Bench, locale: tuple[str, ...]) -> None:
    through = ("env", "-i", f"PATH={os.environ['PATH']}", *locale)
    _, out, _ = ended(bench.run("env", through=through))
    assert tuple(line for line in out.splitlines() if line.startswith("LC_")) == locale


# -- outages --------------------------------------------------------------------------------------


@pytest.mark.long
def test_command_survives_an_outage_that_begins_just_before_a_renewal(bench: Bench) -> None:
    ttl = 20
    set_ttl(bench, ttl)
    run = ready(bench, "echo ready; cat", "--job", "modify")
    with closing(sqlite3.connect(bench.database, isolation_level=None)) as database:

        def expires() -> float:
            return database.execute("SELECT deadline FROM session").fetchone()[0]

        bench.pause.wait(expires() - 0.71 * ttl - clock.monotonic())
        database.execute("BEGIN IMMEDIATE")
        before = expires()
        bench.pause.wait(0.45 * ttl)
        database.execute("ROLLBACK")
        bench.until(lambda: run.poll() is not None or expires() > before)
    assert ended(run)[0] == 0


@pytest.mark.long
def test_end_that_the_store_does_not_confirm_is_no_success(bench: Bench) -> None:
    set_ttl(bench, 6)
    run = ready(bench, "echo ready; cat", "--job", "modify")
    bench.database.rename(bench.folder / "away")
    assert ended(run)[0] == 70
