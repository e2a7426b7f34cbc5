"""Test that the command of `distjob run` is gone before another controller gets the job.

The tests kill or freeze ``distjob run``, or make its store unavailable. The command's last
heartbeat (a timestamp that it logs) must precede the next grant; `take_over_job` asserts this. The
watchdog is the child of ``run`` that starts and stops the command. Exit codes: 70 means that the
command was stopped or the job lost, 75 that the job did not begin, and 128 + N signal N.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest

from distjob import Fence, Slot
from distjob._util import clock
from distjob.cli.demo.processes import freeze
from support.run_command import DISTJOB, TIMEOUT, TTL, RunHarness, wait_for_exit

KILL_WATCHDOG = "kill -KILL $PPID; sleep 60"


def child_of(pid: int) -> int:
    """Return the only child of a process: the watchdog of ``distjob run``, or its command."""
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit():
            with suppress(OSError):
                stat = (folder / "stat").read_text()
                if int(stat.rpartition(")")[2].split()[1]) == pid:
                    return int(folder.name)
    raise AssertionError(f"process {pid} has no child")


# -- normal operation --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (("sh", "-c", "exit 7"), 7),
        (("sh", "-c", "kill -KILL $$"), 137),
        (("no-such-command",), 127),
        (("/etc/passwd",), 126),
    ],
)
def test_run_exits_with_the_code_of_the_command(
    harness: RunHarness, command: tuple[str, ...], code: int
) -> None:
    run = harness.run(*command, options=("--agent", "query", "--hold", "1h"))
    assert wait_for_exit(run)[0] == code
    with harness.client() as client:
        assert client.list() == []


def test_command_quoted_as_one_argument_gets_a_hint(harness: RunHarness) -> None:
    code, _, err = wait_for_exit(harness.run("echo hi && true"))
    assert code == 127
    assert err.endswith("remove the quotes around the command, or use sh -c '...'\n")


@pytest.mark.parametrize(
    ("command", "hold", "code"),
    [
        (("sh", "-c", "sleep 1.5 & exit 3"), "60", 3),
        (("no-such-command",), "60", 127),
        (("sleep", "60"), "0.1", 70),
    ],
)
def test_exit_code_is_unchanged_if_stderr_is_full(
    harness: RunHarness, command: tuple[str, ...], hold: str, code: int
) -> None:
    into_a_full_disk = ("sh", "-c", 'exec "$@" 2> /dev/full', "sh")
    options = ("--job", "modify", "--hold", hold)
    run = harness.run(*command, options=options, wrapper=into_a_full_disk)
    assert wait_for_exit(run) == (code, "", "")


@pytest.mark.parametrize(
    ("options", "job", "slots"),
    [
        (("--job", "modify"), "modify", (Slot.SYNC,)),
        (("--job", "modify", "--agent", "query"), "modify + agent query", (Slot.SYNC, Slot.AGENT)),
        (("--agent", "modify"), "agent modify", (Slot.AGENT,)),
        (("--async", "migration out"), "async migration out", (Slot.ASYNC,)),
    ],
)
def test_environment_describes_the_job(
    harness: RunHarness,
    options: tuple[str, ...],
    job: str,
    slots: tuple[Slot, ...],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    adopt_variables = {"DISTJOB_PHASE", "DISTJOB_PROGRESS", "DISTJOB_ABORT"}
    for name in adopt_variables:  # as if set by an enclosing `distjob adopt`
        monkeypatch.setenv(name, "copied")
    print_env = "import os, json; print(json.dumps(dict(os.environ)))"
    code, out, err = wait_for_exit(harness.run(sys.executable, "-c", print_env, options=options))
    assert (code, err) == (0, "")
    env = json.loads(out)
    assert not adopt_variables & env.keys()
    assert (env["DISTJOB_VM"], env["DISTJOB_JOB"]) == ("vm", job)
    token = int(env["DISTJOB_TOKEN"])
    assert Fence.parse(env["DISTJOB_FENCE"]) == Fence(slots, token, token, token, "vm", "vm")
    with harness.client() as client, client.begin("vm", "modify") as lease:
        assert 0 < token < lease.token


def test_run_on_several_vms_holds_all_or_none(
    harness: RunHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTJOB_FENCE", "set by an enclosing run")
    two_vms = ("a vm", "--job", "modify")
    print_env = "import os, json; print(json.dumps(dict(os.environ))); input()"
    run = harness.run(sys.executable, "-c", print_env, options=two_vms, stdin=subprocess.PIPE)
    assert run.stdout
    assert run.stdin
    env = json.loads(run.stdout.readline())
    assert env["DISTJOB_COUNT"] == "2"
    assert "DISTJOB_FENCE" not in env
    with harness.client() as other:
        for number, vm in enumerate(("vm", "a vm"), 1):  # argument order, not acquisition order
            [holder] = other.status(vm).holders
            assert env[f"DISTJOB_VM_{number}"] == vm
            assert env[f"DISTJOB_JOB_{number}"] == "modify"
            assert env[f"DISTJOB_TOKEN_{number}"] == str(holder.token)
            assert Fence.parse(env[f"DISTJOB_FENCE_{number}"]).token == holder.token
        blocked = harness.run("echo", "ran", options=("b", *two_vms[1:], "--wait", "0"))
        code, out, err = wait_for_exit(blocked)
        assert (code, out) == (75, "")
        assert "VM 'vm': modify waited" in err
        assert "was given back: 'b'" in err
        run.stdin.write("\n")
        assert wait_for_exit(run)[0] == 0
        assert other.list() == []


def test_losing_one_of_several_leases_stops_the_command(harness: RunHarness) -> None:
    started = harness.folder / "started"
    command = "sh", "-c", 'touch "$0"; exec sleep 60', str(started)
    run = harness.run(*command, options=("other", "--job", "modify"))
    with harness.client() as client:
        harness.until(started.exists)  # an earlier eviction would fail the begin instead
        client.evict("vm", [client.status("vm").holders[0].ticket])
        code, _, err = wait_for_exit(run)
        assert code == 70
        assert "VMs 'vm', 'other': one of the leases of modify is lost: stopping" in err
        assert "VM 'vm': the lease of modify" in err
        assert client.list() == []


@pytest.mark.parametrize("ignores", ["", "trap '' TERM; "], ids=["hangs", "ignores SIGTERM"])
def test_hold_limit_stops_the_command_and_ends_the_job(harness: RunHarness, ignores: str) -> None:
    """The job is ended rather than lost, so waiters need not wait for the session to expire."""
    script = f"{ignores}while :; do sleep 600; done"
    run = harness.run("sh", "-c", script, options=("--job", "modify", "--hold", "0.5"))
    code, _, err = wait_for_exit(run)
    assert code == 70
    assert err == "distjob: the command has reached the --hold limit: stopping it\n"
    with harness.client() as client:
        assert client.list() == []


def test_command_has_the_same_signals_and_descriptors_as_without_run(harness: RunHarness) -> None:
    """One extra descriptor marks the command's processes, as flock's lock file does."""
    inspect = "grep -E '^Sig(Blk|Ign)' /proc/self/status; ls /proc/self/fd | wc -l"
    one_more = f"exec 9</dev/null; {inspect}"
    plain = subprocess.run(["sh", "-c", one_more], capture_output=True, text=True, check=True)
    assert wait_for_exit(harness.run("sh", "-c", inspect)) == (0, plain.stdout, "")


MANY_FILES = """
import os, resource, sys
hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
for number in range(3, 1100):
    os.dup2(0, number)
os.execvp(sys.argv[1], sys.argv[1:])
"""


def test_run_works_with_many_inherited_descriptors(harness: RunHarness) -> None:
    """A parent may leak its open files. New descriptors then exceed select()'s limit of 1023."""
    run = harness.run("echo", "ran", wrapper=(sys.executable, "-c", MANY_FILES))
    assert wait_for_exit(run) == (0, "ran\n", "")


def test_wait_timeout_exits_with_75_without_running_the_command(harness: RunHarness) -> None:
    with harness.client() as holder, holder.begin("vm", "modify", api="attach"):
        run = harness.run("echo", "ran", options=("--job", "modify", "--wait", "0.2"))
        code, out, err = wait_for_exit(run)
    assert (code, out) == (75, "")
    assert err.startswith("distjob: cannot acquire state change lock (held by monitor=attach)")
    assert err.count("\n") == 1


def test_sigterm_while_waiting_withdraws_the_request(harness: RunHarness) -> None:
    with harness.client() as holder, holder.begin("vm", "modify"):
        run = harness.run("true")
        harness.until(lambda: holder.status("vm").waiters)
        run.send_signal(signal.SIGTERM)
        assert wait_for_exit(run)[0] == 143
        assert not holder.status("vm").waiters


def test_sigterm_reaches_the_command_and_then_the_job_is_ended(harness: RunHarness) -> None:
    script = "trap 'echo trapped; exit 9' TERM; echo ready; while :; do sleep 0.01; done"
    run = harness.run("sh", "-c", script)
    assert run.stdout is not None
    assert run.stdout.readline() == "ready\n"
    run.send_signal(signal.SIGTERM)
    assert wait_for_exit(run)[:2] == (9, "trapped\n")
    with harness.client() as client:
        assert client.list() == []


COUNT_SIGTERMS = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print(os.getpid(), flush=True)
count = 0
while signal.sigtimedwait([signal.SIGTERM], 0.7 if count else 60):
    count += 1
    print("SIGTERM", flush=True)
"""


def _family(pid: int) -> list[int]:
    """Return ``pid`` and its descendants, each parent before its children."""
    files = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for file in files for child in file.read_text().split()]
    return [pid, *(member for child in children for member in _family(child))]


@pytest.mark.parametrize("in_shell", [False, True], ids=["command", "child of a shell"])
@pytest.mark.parametrize("receivers", ["run", "run first", "run last"])
def test_one_stop_sends_one_sigterm(harness: RunHarness, receivers: str, in_shell: bool) -> None:
    """systemd sends SIGTERM to every process of a unit. A second one would cut a cleanup short."""
    shell = ("sh", "-c", '"$@"; true', "sh") if in_shell else ()
    command = (*shell, sys.executable, "-I", "-S", "-c", COUNT_SIGTERMS)
    run = harness.run(*command, options=("--job", "modify", "--kill-after", "30"))
    assert run.stdout is not None
    assert run.stdout.readline()
    harness.pause.wait(0.1)  # a signal just after the start may not have reached the command
    _, *others = _family(run.pid)
    if receivers != "run last":
        run.terminate()
    for pid in others if receivers != "run" else ():
        os.kill(pid, signal.SIGTERM)
    assert run.stdout.readline() == "SIGTERM\n"
    if receivers == "run last":
        run.terminate()
    assert run.stdout.read() == ""
    assert wait_for_exit(run)[0] == (143 if in_shell else 0)


@pytest.mark.parametrize("pattern", [b"distjob", b"python", b"sleep 60"])
def test_sigterm_by_name_reaches_the_command(harness: RunHarness, pattern: bytes) -> None:
    """``pkill -f distjob`` signals ``run`` and its watchdog, but not the command."""
    run = harness.run("sh", "-c", "echo ready; exec sleep 60")
    assert run.stdout is not None
    assert run.stdout.readline()
    harness.pause.wait(0.1)
    names = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in _family(run.pid)}
    for pid in (pid for pid, name in names.items() if pattern in name):
        os.kill(pid, signal.SIGTERM)
    assert run.wait(20) == 143
    assert not any(Path(f"/proc/{pid}").exists() for pid in names)
    with harness.client() as client:
        assert client.list() == []


def test_signal_is_forwarded_after_an_earlier_one_to_all_processes(harness: RunHarness) -> None:
    run = harness.run(sys.executable, "-I", "-S", "-c", COUNT_SIGTERMS.replace("0.7", "60"))
    assert run.stdout is not None
    command = int(run.stdout.readline())
    harness.pause.wait(0.1)
    for pid in _family(run.pid):
        os.kill(pid, signal.SIGTERM)
    assert run.stdout.readline() == "SIGTERM\n"
    harness.pause.wait(1.5)
    run.terminate()
    assert run.stdout.readline() == "SIGTERM\n"
    os.kill(command, signal.SIGKILL)
    assert wait_for_exit(run)[0] == 137


def test_sigterm_ends_a_command_that_was_stopped(harness: RunHarness) -> None:
    """Otherwise the stopped command would hold the job forever."""
    run = harness.run("sh", "-c", "echo $$; kill -STOP $$")
    assert run.stdout
    command = Path("/proc", run.stdout.readline().strip(), "stat")
    # T is the state of a stopped process.
    harness.until(lambda: ") T " in command.read_text())
    run.terminate()
    assert wait_for_exit(run, 20)[0] == 143


SIGNAL_BEFORE_THE_END = """
import ctypes, os, signal, sys
from distjob.cli import main
from distjob.sync.lease import Leases

number = int(sys.argv.pop(1))
signal.signal(number, signal.SIG_DFL)  # a shell makes background commands ignore SIGQUIT
# Python has one C handler for all signals. SIGINT has it from the start.
signal.signal(signal.SIGINT, signal.default_int_handler)
ctypes.pythonapi.PyOS_getsig.restype = ctypes.c_void_p
c_handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(ctypes.pythonapi.PyOS_getsig(int(signal.SIGINT)))
end = Leases.end

def end_after_signals(leases):
    c_handler(number)  # as a thread does that received the signal while the command was running
    os.kill(os.getpid(), number)
    print("signalled")
    end(leases)

Leases.end = end_after_signals
main()
"""


@pytest.mark.parametrize("name", ["SIGCONT", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGTSTP"])
def test_signal_after_the_command_has_exited_does_not_disturb_the_end(
    harness: RunHarness, name: str
) -> None:
    program = [sys.executable, "-c", SIGNAL_BEFORE_THE_END, str(signal.Signals[name].value)]
    arguments = ["run", "vm", "--job", "modify", "--config", str(harness.config), "--", "true"]
    run = subprocess.run(
        [*program, *arguments], capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    assert (run.returncode, run.stdout, run.stderr) == (0, "signalled\n", "")
    with harness.client() as client:
        assert client.list() == []


def test_command_can_run_longer_than_the_ttl(harness: RunHarness) -> None:
    run = harness.start_heartbeat(1.5 * TTL)
    assert wait_for_exit(run) == (0, "", "")
    timestamps = [timestamp for _, timestamp in harness.heartbeats()]
    assert timestamps[-1] - timestamps[0] >= 1.4 * TTL


def test_background_processes_of_a_killed_command_are_stopped(harness: RunHarness) -> None:
    script = '"$@" & read line; kill -KILL $$'
    run = harness.run(
        "sh",
        "-c",
        script,
        "sh",
        *harness.heartbeat_command(60, "ignore-sigterm"),
        stdin=subprocess.PIPE,
    )
    harness.until(harness.heartbeats)
    code, _, err = wait_for_exit(run)
    finished = clock.monotonic()
    assert code == 137
    assert "stopping the command's " in err
    assert max(timestamp for _, timestamp in harness.heartbeats()) < finished


def test_two_runs_never_overlap(harness: RunHarness) -> None:
    runs = [harness.run(*harness.heartbeat_command(0.15, name=f"beats-{n}")) for n in range(5)]
    assert [wait_for_exit(run)[0] for run in runs] == [0] * 5
    spans = []
    for n in range(5):
        timestamps = [timestamp for _, timestamp in harness.heartbeats(f"beats-{n}")]
        spans.append((timestamps[0], timestamps[-1]))
    spans.sort()
    assert all(before[1] < after[0] for before, after in pairwise(spans))


# -- kills, freezes and store failures ---------------------------------------------------------


@pytest.mark.parametrize("modes", [(), ("ignore-sigterm",), ("daemon", "ignore-sigterm")], ids=repr)
def test_command_stops_before_the_next_grant_if_run_is_killed(
    harness: RunHarness, modes: tuple[str, ...]
) -> None:
    run = harness.start_heartbeat(60, *modes)
    run.kill()
    harness.take_over_job()


def test_command_is_stopped_long_before_the_deadline_if_run_is_killed(harness: RunHarness) -> None:
    settings = json.loads(harness.config.read_text()) | {"session": {"ttl": 600}}
    harness.config.write_text(json.dumps(settings))
    run = harness.start_heartbeat(600)
    run.kill()
    wait_for_exit(run)  # it returns when the command has closed its output


@pytest.mark.parametrize("modes", [(), ("ignore-sigterm",), ("daemon", "ignore-sigterm")], ids=repr)
def test_command_stops_before_the_next_grant_if_run_is_frozen(
    harness: RunHarness, modes: tuple[str, ...]
) -> None:
    run = harness.start_heartbeat(60, *modes)
    freeze(run)
    os.killpg(run.pid, signal.SIGSTOP)  # its whole group, as a shell would
    harness.take_over_job()
    with harness.client() as other, other.begin("vm", "modify") as lease:
        os.killpg(run.pid, signal.SIGCONT)
        code, _, err = wait_for_exit(run)
        assert not lease.lost
    assert code == 70
    assert "the command was stopped in time" in err
    assert f"token {lease.token}" in err
    assert "Traceback" not in err


@pytest.mark.parametrize("fault", ["deleted", "replaced"])
def test_command_stops_before_the_deadline_if_the_store_fails(
    harness: RunHarness, fault: str
) -> None:
    run = harness.start_heartbeat(60, "ignore-sigterm")
    if fault == "replaced":
        (harness.folder / "other").write_bytes(b"")
        (harness.folder / "other").replace(harness.database)
    else:
        harness.database.rename(harness.folder / "away")
    failed_at = clock.monotonic()
    code, _, err = wait_for_exit(run)
    assert code == 70
    assert "was not renewed in time" in err
    assert "Traceback" not in err
    last = max(timestamp for _, timestamp in harness.heartbeats())
    assert last < failed_at + 0.9 * TTL, "the command outlived the latest possible local deadline"


def test_command_is_killed_if_the_watchdog_is_killed(harness: RunHarness) -> None:
    run = harness.start_heartbeat(60, "daemon", "ignore-sigterm")
    os.kill(child_of(run.pid), signal.SIGKILL)
    code, _, err = wait_for_exit(run)
    finished = clock.monotonic()
    assert code == 70
    assert "watchdog process was killed" in err
    harness.pause.wait(0.05)
    assert max(timestamp for _, timestamp in harness.heartbeats()) < finished
    with harness.client() as client:
        assert client.list() == []


def test_frozen_watchdog_wakes_and_stops_the_command_if_run_is_killed(harness: RunHarness) -> None:
    run = harness.start_heartbeat(60, "ignore-sigterm")
    os.kill(child_of(run.pid), signal.SIGSTOP)
    run.kill()
    harness.take_over_job()


def test_command_stopped_after_the_deadline_is_reported_as_too_late(harness: RunHarness) -> None:
    run = harness.start_heartbeat(60)
    watchdog = child_of(run.pid)
    freeze(run)
    os.kill(watchdog, signal.SIGSTOP)  # now no process can stop the command
    with harness.client() as other, other.begin("vm", "modify", wait=20):
        for pid in (run.pid, watchdog):
            os.kill(pid, signal.SIGCONT)
        code, _, err = wait_for_exit(run)
    assert code == 70
    assert "TOO LATE" in err


# -- jobs that outlive the command -------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "script", "stays"),
    [
        (("--async", "backup"), "kill -KILL $$", True),
        (("--async", "migration-out"), "no-such-command", False),
        (("--async", "migration-out", "--on-owner-loss", "orphan"), "true; no-such-command", True),
        (("--async", "migration-out"), KILL_WATCHDOG, True),
    ],
)
def test_orphaning_job_stays_if_its_work_may_continue(
    harness: RunHarness, options: tuple[str, ...], script: str, *, stays: bool
) -> None:
    """test_leaving_run.py has the other ways of ending, with each option."""
    _, _, err = wait_for_exit(harness.run("sh", "-c", script, options=options))
    with harness.client() as client:
        # `long` is the VM's async job: a long job, such as a migration.
        assert (client.status("vm").long is not None) == stays == ("stays without an owner" in err)
    assert "libvirt sync" not in err  # it cannot end a job whose host is unknown


@pytest.mark.parametrize("stop", ["abort", "hold", "signal", "eviction"])
def test_stopped_command_is_reported_as_unfinished(harness: RunHarness, stop) -> None:
    hold = ("--hold", "1") if stop == "hold" else ()
    options = ("--async", "backup", "--on-owner-loss", "orphan", *hold)
    script = "trap 'exit 1' TERM; echo ready; while :; do sleep 0.1; done"
    run = harness.run("sh", "-c", script, options=options)
    run.stdout.readline()
    with harness.client() as client:
        if stop == "abort":
            client.abort("vm")
        elif stop == "signal":
            run.terminate()
        elif stop == "eviction":
            client.evict("vm", [client.status("vm").long.ticket])
        last_line = wait_for_exit(run)[2].splitlines()[-1]
        job = client.status("vm").long

    assert "work may be unfinished" in last_line
    assert (job is not None) == (stop != "eviction")
    assert job is None or last_line.endswith(f"distjob discard vm --ticket {job.ticket}")


@pytest.mark.parametrize(
    ("options", "script"), [(("--async", "backup"), "exit 1"), (("--job", "modify"), "kill $$")]
)
def test_own_failure_or_a_sync_job_gets_no_advice_to_discard(harness, options, script) -> None:
    code, _, err = wait_for_exit(harness.run("sh", "-c", script, options=options))
    assert code != 0
    assert "distjob discard" not in err


def test_inner_run_names_the_enclosing_run_but_no_other_holder(harness: RunHarness) -> None:
    def run(vm: str) -> tuple[str, ...]:
        return (*DISTJOB, "run", vm, "--job=modify", "--wait=0", f"--config={harness.config}", "--")

    outer = harness.run(*run("between"), *run("vm"), "true")
    code, _, err = wait_for_exit(outer)
    assert code == 75
    assert f"(pid {outer.pid}) is a parent of this process, such as an enclosing" in err

    other = harness.run("cat", stdin=subprocess.PIPE)
    with harness.client() as client:
        harness.until(lambda: client.status("vm").holders)
    code, _, err = wait_for_exit(harness.run("true", options=("--job=modify", "--wait=0")))
    assert (code, "enclosing" in err) == (75, False)
    assert wait_for_exit(other)[0] == 0


def test_on_owner_loss_without_an_async_job_is_refused(harness: RunHarness) -> None:
    options = ("--job", "modify", "--on-owner-loss", "orphan")
    code, _, err = wait_for_exit(harness.run("true", options=options))
    assert (code, "--on-owner-loss needs --async" in err) == (2, True)
