"""The programs of docs/howto/engines.md keep their VM on real engines, whatever fails.

In each case a rival waits in the VM's queue for a ``modify``, and all changes pass a real guard.
"""

import re
import runpy
import signal
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest

import distjob
from distjob.fencing import Guard
from support.engines import (
    DOCS,
    EXAMPLES,
    PATIENCE,
    UNWRAPPED,
    VM,
    Celery,
    TaskFlow,
    Temporal,
    command_with,
    copy_examples,
    replace_in,
)

pytestmark = [pytest.mark.dev_extra, pytest.mark.timeout(400)]
third_tier = pytest.mark.third_tier

RESIZED, TOO_MUCH = ["stop", "resize", "start"], 128
TWO_ENGINES = [Celery, Temporal]
ALL_ENGINES = [*TWO_ENGINES, TaskFlow]


@pytest.fixture
def prepare(tmp_path):
    with ExitStack() as stack:

        def prepare(kind, fault=""):
            engine = stack.enter_context(kind(tmp_path, fault))
            engine.prepare()
            return engine

        yield prepare


def start_with_rival(engine, memory=8):
    engine.start(memory)
    engine.await_event("after reserve")
    engine.start_rival()


def check_end(engine, landed, status):
    """Check the order of the changes, that the rival came after the end, and that the VM is free.

    ``status`` is that of a Temporal workflow.
    """
    engine.await_event("landed rival")
    engine.await_end()
    assert engine.landed == [*landed, "rival"]
    assert engine.events.index("before end") < engine.events.index("rival granted")
    engine.wait_until(lambda: engine.jobs.status(VM).idle, "an idle VM")
    if isinstance(engine, Temporal):
        assert engine.status == status


def check_kept(engine, step):
    """Check that the VM stays reserved without an owner, and that its status says for what."""
    engine.await_end()
    engine.wait_until(lambda: engine.jobs.status(VM).long.left, "a job without an owner")
    reservation = engine.jobs.status(VM).long.reservation
    assert reservation.step == step
    if not isinstance(engine, TaskFlow):  # its program chooses the id
        assert reservation.operation == engine.operation
    engine.wait_until(engine.rival_waits, "the rival's request")
    assert "rival granted" not in engine.events
    assert "before end" not in engine.events
    return reservation


@pytest.mark.parametrize(
    "kind", [Celery, *(pytest.param(kind, marks=third_tier) for kind in (Temporal, TaskFlow))]
)
def test_healthy_resize_keeps_the_vm_until_its_end(prepare, kind):
    start_with_rival(engine := prepare(kind))
    check_end(engine, RESIZED, "COMPLETED")


@third_tier
@pytest.mark.parametrize("kind", ALL_ENGINES)
def test_program_without_wrappers_prints_what_the_guide_says(prepare, kind):
    engine = prepare(kind, UNWRAPPED)
    engine.start()
    engine.await_end()
    output = (engine.folder / "worker.log").read_text()
    assert re.findall(rf"{VM} (\w+)$", output, re.MULTILINE) == RESIZED
    assert engine.jobs.status(VM).idle


@third_tier
@pytest.mark.parametrize("kind", ALL_ENGINES)
def test_failed_step_is_rolled_back(prepare, kind):
    start_with_rival(engine := prepare(kind), TOO_MUCH)
    check_end(engine, ["stop", "restore"], "FAILED")


@third_tier
@pytest.mark.parametrize("kind", TWO_ENGINES)
@pytest.mark.parametrize(
    "fault", ["first_lost", "kill_between", "kill_in", "mid_lost", "last_lost"]
)
def test_resize_finishes_after_its_process_is_killed(prepare, kind, fault):
    engine = prepare(kind, fault)
    engine.shorten_timeout()
    if fault == "first_lost":  # the repeat of `reserve` then finds the rival in the queue
        engine.start()
        engine.await_event("killed")
        engine.start_rival()
    else:
        start_with_rival(engine)
    check_end(engine, RESIZED, "COMPLETED")
    assert "killed" in engine.events
    assert "after end" in engine.events[engine.events.index("killed") :]


@third_tier
@pytest.mark.parametrize("kind", TWO_ENGINES)
@pytest.mark.parametrize(
    ("fault", "refusal"),
    [("late_first", "refused finished"), ("late_step", "refused late"), ("zombie", "stale resize")],
)
def test_attempt_that_wakes_after_its_retry_changes_nothing(prepare, kind, fault, refusal):
    engine = prepare(kind, fault)
    engine.shorten_timeout()
    start_with_rival(engine)
    engine.await_event(refusal)
    check_end(engine, RESIZED, "COMPLETED")
    assert "before step 4" not in engine.events


def finish_after_the_copy(engine):
    """Let the end begin once Celery has no other task, so that a rollback would come first."""

    def is_decided():
        events = engine.events
        only_ends_remain = engine.count_unacknowledged() == events.count("before end")
        return only_ends_remain or "before step 4" in events

    engine.await_event("before end")
    engine.wait_until(is_decided, "the end of the other tasks")
    assert "before step 4" not in engine.events
    engine.note("disturbed")


@third_tier
@pytest.mark.parametrize("is_last_retry", [False, True])
def test_hung_task_that_fails_after_its_copy_starts_no_rollback(prepare, is_last_retry):
    engine = prepare(Celery, "hung")
    replace_in(engine.program, "hold=HOLD", "hold=hypervisor.hold_of(number)")
    replace_in(engine.program, "TIMEOUT = 60", "TIMEOUT = 600")
    replace_in(engine.program, "default_retry_delay = WAIT", "default_retry_delay = 0")
    if is_last_retry:
        replace_in(engine.program, "max_retries = 10", "max_retries = 0")
    start_with_rival(engine)
    engine.await_event("connection broke")
    finish_after_the_copy(engine)
    check_end(engine, RESIZED, "COMPLETED")
    assert "failed LeaseLost" in engine.events
    assert "before step 4" not in engine.events


@third_tier
def test_hung_activity_that_fails_after_its_retry_starts_no_rollback(prepare):
    engine = prepare(Temporal, "hung")
    engine.shorten_timeout()
    # Even an error that would start the rollback in a current attempt has no effect.
    replace_in(engine.program, '"NoMemory"', '"NoMemory", "ConnectionResetError"')
    start_with_rival(engine)
    engine.await_event("connection broke")
    engine.note("disturbed")
    check_end(engine, RESIZED, "COMPLETED")
    assert "before step 4" not in engine.events


@third_tier
def test_copy_of_a_task_that_has_succeeded_cannot_fail_in_the_hypervisor(prepare):
    start_with_rival(engine := prepare(Celery, "failed_copy"))
    finish_after_the_copy(engine)
    check_end(engine, RESIZED, "COMPLETED")
    assert engine.events.count("before step 3") > 1
    assert "connection broke" not in engine.events


@third_tier
def test_task_that_passes_its_time_limit_is_rolled_back_and_not_repeated(prepare):
    engine = prepare(Celery, "abort")  # every attempt hangs in "resize"
    replace_in(engine.program, "TIMEOUT = 60", "TIMEOUT = 600")
    task = 'step.si(vm, operation, 2, "resize", memory)'
    replace_in(engine.program, task, f"{task}.set(time_limit=3)")
    start_with_rival(engine)
    check_end(engine, ["stop", "restore"], "FAILED")
    assert engine.events.count("before step 2") <= 1
    assert "Hard time limit" in (engine.folder / "worker.log").read_text()


@third_tier
@pytest.mark.parametrize(
    ("fault", "is_fenced", "outcome"),
    [
        ("abort", True, "stale resize"),
        ("abort", False, "landed resize"),
        ("hung_flow", False, "connection broke"),
    ],
)
def test_flow_that_wakes_after_a_takeover_does_not_roll_back(prepare, fault, is_fenced, outcome):
    engine = prepare(TaskFlow, fault)  # the flow hangs in "resize"
    replace_in(engine.program, "hold=60", "hold=1 if number == 2 else 60")
    start_with_rival(engine)
    engine.await_event("in resize")
    operation = engine.jobs.status(VM).long.reservation.operation
    with (
        engine.jobs.begin_step(VM, operation=operation, step=3) as lease,
        Guard(engine.folder / "marks.db", volatile=True) as guard,
    ):
        if is_fenced:
            guard.admit(VM, lease.fence)
    engine.note("disturbed")
    check_kept(engine, 3)
    assert engine.events[-2:] == [outcome, "failed LeaseLost"]
    assert "before step 4" not in engine.events


@third_tier
@pytest.mark.parametrize("kind", TWO_ENGINES)
def test_resize_finishes_after_an_outage_of_the_store(prepare, kind):
    engine = prepare(kind, "outage")
    engine.shorten_timeout()
    start_with_rival(engine)
    engine.await_event("in resize")
    engine.store.kill()
    engine.note("disturbed")
    engine.wait_until(lambda: engine.events.count("before step 2") > 1, "a retry")
    engine.store.start()
    check_end(engine, RESIZED, "COMPLETED")


@third_tier
@pytest.mark.parametrize("kind", ALL_ENGINES)
def test_aborted_resize_is_rolled_back(prepare, kind):
    start_with_rival(engine := prepare(kind, "abort"))
    engine.await_event("in resize")
    engine.jobs.abort(VM)
    engine.note("disturbed")
    check_end(engine, ["stop", "resize", "restore"], "FAILED")


@third_tier
def test_cancelled_workflow_is_rolled_back_after_its_running_step(prepare):
    start_with_rival(engine := prepare(Temporal, "cancel"))
    engine.await_event("in resize")
    engine.cancel()
    engine.await_event("before step 4")
    engine.note("disturbed")
    check_end(engine, ["stop", "resize", "restore"], "CANCELED")


@third_tier
def test_ctrl_c_of_the_worker_ends_no_step_before_its_thread(prepare):
    engine = prepare(Temporal, "cancel")
    replace_in(engine.program, "TIMEOUT = 60", "TIMEOUT = 600")
    handler = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
    replace_in(engine.program, "    asyncio.run(", f"    {handler}; asyncio.run(")
    start_with_rival(engine)
    engine.await_event("in resize")
    repeat = partial(engine.jobs.begin_step, VM, operation=engine.operation, step=2)

    engine.worker.send_signal(signal.SIGINT)
    with pytest.raises(distjob.JobTimeout):
        repeat(wait=3)
    engine.note("disturbed")

    with repeat(wait=PATIENCE):
        assert engine.landed == ["stop", "resize"]


@third_tier
def test_workflow_that_is_cancelled_during_its_end_frees_the_vm(prepare):
    start_with_rival(engine := prepare(Temporal, "cancel_end"))
    engine.await_event("before end")
    engine.cancel()
    engine.note("disturbed")
    check_end(engine, RESIZED, "COMPLETED")


@third_tier
def test_workflow_that_is_cancelled_while_reserve_waits_leaves_no_reservation(prepare):
    engine = prepare(Temporal)
    # One call of `reserve` must outlast the cancellation.
    replace_in(engine.program, "TIMEOUT = 60", "TIMEOUT = 600")
    with engine.jobs.begin_async(VM, "backup"):
        engine.start()
        engine.wait_until(lambda: engine.jobs.status(VM).waiters, "the request of reserve")
        engine.start_rival()
        engine.cancel()
        engine.await_end()
    engine.await_event("refused finished")
    check_end(engine, [], "CANCELED")


@third_tier
@pytest.mark.parametrize("kind", TWO_ENGINES)
def test_resize_of_a_busy_vm_gives_up_and_leaves_the_other_job(prepare, kind):
    engine = prepare(kind)
    engine.shorten_timeout()
    engine.limit_attempts()
    with engine.jobs.begin_async(VM, "backup") as backup:
        engine.start()
        engine.await_event("after end")
        engine.start_rival()
        assert engine.jobs.status(VM).long.ticket == backup.ticket
    check_end(engine, [], "FAILED")
    assert "failed JobTimeout" in engine.events


@third_tier
@pytest.mark.parametrize("kind", ALL_ENGINES)
def test_resize_that_never_learns_the_outcome_of_reserve_frees_the_vm(prepare, kind):
    engine = prepare(kind, "unknown_reserve")
    if kind in TWO_ENGINES:
        engine.shorten_timeout()
        engine.limit_attempts()
    start_with_rival(engine)
    check_end(engine, [], "FAILED")


@third_tier
@pytest.mark.parametrize("kind", TWO_ENGINES)
def test_terminated_resize_keeps_its_vm_until_it_is_ended(prepare, kind):
    start_with_rival(engine := prepare(kind, "terminate"))
    engine.await_event("in resize")
    engine.terminate()
    engine.note("disturbed")
    reservation = check_kept(engine, step=2)
    landed = ["stop", "resize"] if kind is Temporal else ["stop"]  # the activity is not stopped
    assert engine.landed == landed

    engine.note("before end")
    engine.jobs.end_reservation(VM, operation=reservation.operation, last_step=reservation.step)
    check_end(engine, landed, "TERMINATED")


@third_tier
@pytest.mark.parametrize("kind", ALL_ENGINES)
def test_failed_rollback_keeps_the_vm(prepare, kind):
    start_with_rival(engine := prepare(kind, "failed_rollback"), TOO_MUCH)
    engine.await_event("in restore")
    check_kept(engine, step=4)
    assert engine.landed == ["stop"]


@third_tier
@pytest.mark.parametrize("kind", ALL_ENGINES)
def test_resize_whose_job_was_removed_starts_no_rollback(prepare, kind):
    start_with_rival(engine := prepare(kind, "removed"))
    engine.await_event("before step 2")
    engine.jobs.discard(VM)
    engine.await_event("landed rival")
    engine.note("disturbed")
    engine.await_end()
    assert engine.events[-1] == "refused removed"
    assert engine.landed == ["stop", "rival"]
    assert "before step 4" not in engine.events


# -- a reset of the Temporal workflow --------------------------------------------------------------


def check_refused(engine, words):
    """Check that the run has failed, and that Temporal shows the refusal."""
    engine.await_end()
    assert engine.status == "FAILED"
    assert words in engine.failure


@third_tier
def test_workflow_that_is_reset_while_reserve_waits_completes(prepare):
    engine = prepare(Temporal)
    with engine.jobs.begin_async(VM, "backup"):
        engine.start()
        engine.wait_until(lambda: engine.jobs.status(VM).waiters, "the request of reserve")
        engine.reset()
        engine.wait_until(lambda: engine.events.count("before reserve") > 1, "the new run")
    engine.await_event("after reserve")
    engine.start_rival()
    check_end(engine, RESIZED, "COMPLETED")


@third_tier
@pytest.mark.parametrize(
    ("fault", "event", "is_terminated"),
    [
        ("removed", "before step 2", True),
        ("terminate", "in resize", False),
        ("cancel_end", "before end", True),
    ],
)
def test_workflow_that_is_reset_to_its_latest_activity_completes(
    prepare, fault, event, is_terminated
):
    start_with_rival(engine := prepare(Temporal, fault))
    engine.await_event(event)
    if is_terminated:
        engine.terminate()
    engine.reset()
    engine.note("disturbed")
    engine.await_end()
    assert engine.status == "COMPLETED"
    check_end(engine, RESIZED, "COMPLETED")


@third_tier
def test_workflow_that_is_reset_to_its_start_before_step_2_completes(prepare):
    start_with_rival(engine := prepare(Temporal, "slow_stop"))
    engine.await_event("in stop")
    engine.reset_to(0)
    engine.note("disturbed")
    engine.await_end()
    assert engine.status == "COMPLETED"
    check_end(engine, RESIZED, "COMPLETED")


@third_tier
def test_workflow_that_is_reset_too_far_keeps_its_vm_for_another_reset(prepare):
    start_with_rival(engine := prepare(Temporal, "terminate"))
    engine.await_event("in resize")
    engine.terminate()
    engine.note("disturbed")
    for activity in 0, 1:
        engine.reset_to(activity)
        check_refused(engine, "step 1 is late, because step 2 has begun")
        check_kept(engine, step=2)
    engine.reset_to(2)
    check_end(engine, RESIZED, "COMPLETED")


@third_tier
@pytest.mark.parametrize(
    ("memory", "landed", "status"),
    [(8, RESIZED, "COMPLETED"), (TOO_MUCH, ["stop", "restore"], "FAILED")],
)
def test_workflow_that_is_reset_after_its_end_changes_nothing(prepare, memory, landed, status):
    start_with_rival(engine := prepare(Temporal), memory)
    check_end(engine, landed, status)
    for activity in 0, 2, 3:
        engine.reset_to(activity)
        check_refused(engine, "has already finished")
        assert engine.landed == [*landed, "rival"]
        assert engine.jobs.status(VM).idle


@third_tier
def test_failed_rollback_continues_only_after_a_reset_to_its_own_activity(prepare):
    start_with_rival(engine := prepare(Temporal, "failed_rollback"), TOO_MUCH)
    check_kept(engine, step=4)
    engine.note("repaired")
    engine.reset()
    check_refused(engine, "the old size does not fit either")
    engine.reset_to(2)
    check_refused(engine, "step 2 is late, because step 4 has begun")
    check_kept(engine, step=4)
    engine.reset_to(3)
    check_end(engine, ["stop", "restore"], "FAILED")


# -- the step that copies a disk -------------------------------------------------------------------

KILLED_COPY = """
import distjob
from distjob import fencing

def copy_half(old, new):
    new.write(old.read(2))
    new.flush()
    os.kill(os.getpid(), 9)

fencing.IN_MEMORY = frozenset()  # the folder may be on tmpfs
if os.path.exists("kill"):
    shutil.copyfileobj = copy_half
with distjob.connect({"sqlite": {"path": "jobs.db"}}) as jobs:
    copy_disk(jobs, "vm-42", "move-1", "source", "target")
"""


@third_tier
def test_killed_copy_of_a_disk_is_repeated_only_until_it_has_succeeded(tmp_path):
    blocks = re.findall(r"(?s)```python\n(.*?)```", (DOCS / "howto" / "engines.md").read_text())
    [example] = (block for block in blocks if "def copy_disk" in block)

    def attempt():
        command = [sys.executable, "-c", example + KILLED_COPY]
        code = subprocess.run(command, cwd=tmp_path, timeout=PATIENCE, check=False).returncode
        return code, (tmp_path / "target").read_text()

    (tmp_path / "source").write_text("disk")
    with distjob.connect({"sqlite": {"path": str(tmp_path / "jobs.db")}}) as jobs:
        jobs.reserve(VM, "maintenance", operation="move-1")
    (kill := tmp_path / "kill").touch()
    assert attempt() == (-signal.SIGKILL, "di")
    kill.unlink()
    assert attempt() == (0, "disk")
    kill.touch()
    assert attempt() == (0, "disk")


# -- the reconcile loop ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("memory", "actions", "result"),
    [(8, RESIZED, "done"), (TOO_MUCH, ["stop", "restore"], "failed")],
)
def test_reconcile_program_prints_its_changes_and_frees_the_vm(tmp_path, memory, actions, result):
    copy_examples(tmp_path)
    command = command_with("resize_reconcile.py", memory)
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=100)
    assert output.splitlines() == [*(f"{VM} {action}" for action in actions), result]
    with distjob.connect(tmp_path / "distjob.yaml") as jobs:
        assert jobs.status(VM).idle


@pytest.fixture
def loop(tmp_path, monkeypatch):
    """Provide a client, and a function that runs one pass of the loop for a given state."""
    copy_examples(tmp_path)
    monkeypatch.chdir(tmp_path)
    stub = SimpleNamespace(**runpy.run_path("hypervisor.py"))
    monkeypatch.setitem(sys.modules, "hypervisor", stub)
    reconcile = runpy.run_path(str(EXAMPLES / "resize_reconcile.py"))["reconcile"]
    with distjob.connect("distjob.yaml") as jobs:
        yield jobs, lambda state: reconcile(jobs, VM, "resize-17", 8, state)


def test_repeated_and_outdated_passes_of_the_loop_change_nothing(loop, capsys):
    jobs, run_pass = loop
    states = ["new"]
    while states[-1] != "done":
        following = run_pass(states[-1])
        assert run_pass(states[-1]) == following
        for outdated in states[:-1]:
            run_pass(outdated)
        assert jobs.status(VM).idle == (following == "done")
        states.append(following)
    changes = capsys.readouterr().out.splitlines()
    assert changes == [f"{VM} {action}" for action in RESIZED for _ in range(2)]


def test_pass_that_fails_after_losing_its_step_asks_for_no_rollback(loop, monkeypatch):
    jobs, run_pass = loop
    state = run_pass(run_pass("new"))
    stub, begin_step = sys.modules["hypervisor"], distjob.Client.begin_step

    def begin_with_short_hold(client, *args, **options):
        return begin_step(client, *args, **options | {"hold": 1})

    def fail_after_a_newer_pass(*_):
        patch.undo()
        assert run_pass(state) == "start"
        raise stub.NoMemory

    with monkeypatch.context() as patch:
        patch.setattr(distjob.Client, "begin_step", begin_with_short_hold)
        patch.setattr(stub, "call", fail_after_a_newer_pass)
        with pytest.raises(distjob.LeaseLost):
            run_pass(state)
    assert jobs.status(VM).long.reservation.step == 2


def test_aborted_loop_rolls_back_and_frees_the_vm(loop, capsys):
    jobs, run_pass = loop
    state = run_pass(run_pass("new"))
    jobs.abort(VM)
    while state != "failed":
        state = run_pass(state)
    assert capsys.readouterr().out.splitlines() == [f"{VM} stop", f"{VM} restore"]
    assert jobs.status(VM).idle
