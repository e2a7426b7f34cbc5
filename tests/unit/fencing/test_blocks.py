"""A block of `Guard.exclusively` locks its VM, and only its VM.

Invariant: while a block runs, no call changes the VM's marks or begins another block of that VM,
and no call for another VM waits. After the block, the VM is free.

`check_invariant` tries each method from each place. The tests generate the holders of the block,
and the events that could take its lock away. A guard with ``wait=0`` raises `BackendUnavailable`
where it would wait, so no test depends on a time.
"""

from __future__ import annotations

import fcntl
import gc
import os
import re
import signal
import subprocess
import sys
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from hashlib import blake2b
from itertools import permutations, product
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from distjob._util.sqlitefile import namelocks
from distjob.errors import (
    BackendUnavailable,
    BadRequest,
    ClientClosed,
    DistjobError,
    RecordError,
    StaleToken,
)
from distjob.rules.jobs import Slot
from support.guards import Guard, granted, sync
from support.servers.node import wait_for

SCRIPT = Path(__file__).parents[2] / "scripts" / "guard_user.py"
METHODS = ("admit", "exclusively", "forget")
FORKS = ("os", "libc")
LONG = 60.0
"""A ``wait`` that does not expire."""


class Process:
    """A process that runs scripts/guard_user.py."""

    def __init__(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.popen = subprocess.Popen([sys.executable, SCRIPT], text=True, **pipes)

    def send(self, function, *arguments):
        print(expression(function, *arguments), file=self.popen.stdin, flush=True)

    def receive(self):
        return self.popen.stdout.readline().strip()

    def __call__(self, function, *arguments):
        self.send(function, *arguments)
        return self.receive()

    def close(self):
        self.popen.kill()
        self.popen.communicate()


def expression(function, *arguments):
    values = (str(value) if isinstance(value, Path) else value for value in arguments)
    return f"{function}({', '.join(map(repr, values))})"


@pytest.fixture(scope="module")
def processes():
    pair = Process(), Process()
    yield pair
    for process in pair:
        process.close()


@pytest.fixture
def probe(processes):
    """Provide a process for single calls."""
    return processes[0]


@pytest.fixture
def holder(processes):
    """Provide a process for a block."""
    yield processes[1]
    assert processes[1]("leave") == "done"


@pytest.fixture
def victim():
    """Provide a process that the test may kill or stop."""
    process = Process()
    yield process
    process.close()


@pytest.fixture
def guard(path):
    with Guard(path, wait=0) as guard:
        yield guard


def call(guard, method, vm, token):
    """Make a call, and return "done" or the name of its error."""
    try:
        if method == "admit":
            guard.admit(vm, sync(token))
        elif method == "forget":
            guard.forget(vm)
        else:
            with guard.exclusively(vm, sync(token)):
                pass
    except DistjobError as error:
        return type(error).__name__
    return "done"


@contextmanager
def block_in_thread(guard, vm="vm", token=7):
    block = guard.exclusively(vm, sync(token))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(block.__enter__).result()
        try:
            yield
        finally:
            thread.submit(block.__exit__, None, None, None).result()


def check_invariant(path, guard, probe):
    """Check the invariant for a running block of "vm" with the token 7."""
    with Guard(path, wait=0) as second:
        for method, (vm, result) in product(
            METHODS, [("other", "done"), ("vm", "BackendUnavailable")]
        ):
            assert call(guard, method, vm, 8) == result
            assert call(second, method, vm, 8) == result
            assert probe("call", path, method, vm, 8) == result
    assert guard.highest("vm", Slot.SYNC) == 7


def check_free(path, guard, probe):
    assert probe("call", path, "exclusively", "vm", 8) == "done"
    assert call(guard, "exclusively", "vm", 7) == "StaleToken"


def wait_for_calls(count):
    """Wait until ``count`` calls of this process hold a lock or wait for one."""
    wait_for(lambda: len(namelocks._this_process().calls) == count, f"{count} calls")


def count_descriptors(path):
    """Return the number of this process's descriptors in the folder of ``path``."""
    return sum(link.resolve().parent == path.parent for link in Path("/proc/self/fd").iterdir())


def link_to(path, kind):
    link = path.with_name("link")
    link.symlink_to(path if kind == "file" else path.parent)
    return link if kind == "file" else link / path.name


# -- the invariant --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_admitted", [False, True])
@pytest.mark.parametrize("place", ["this guard", "another guard", "another process"])
def test_block_locks_only_its_vm(path, guard, probe, holder, place, is_admitted):
    if is_admitted:  # the block then writes nothing
        guard.admit("vm", sync(7))
    with ExitStack() as block:
        if place == "another process":
            assert holder("enter", path, "vm", 7) == "done"
            block.callback(holder, "leave")
        else:
            owner = guard if place == "this guard" else block.enter_context(Guard(path))
            block.enter_context(block_in_thread(owner))
        check_invariant(path, guard, probe)
    check_free(path, guard, probe)


@pytest.mark.parametrize("kind", ["file", "folder"])
def test_block_through_a_symbolic_link_locks_the_same_vm(path, guard, probe, kind):
    with Guard(link_to(path, kind)) as linked, block_in_thread(linked):
        check_invariant(path, guard, probe)
    check_free(path, guard, probe)


def test_block_does_not_lock_the_vm_in_another_file(path, guard, probe):
    with Guard(path.with_name("other.db"), wait=0) as other, block_in_thread(guard):
        assert call(other, "exclusively", "vm", 1) == "done"
        with block_in_thread(other):
            check_invariant(path, guard, probe)


def test_block_keeps_its_lock_when_its_guard_is_closed(path, guard, probe):
    with Guard(path, wait=0) as closed, block_in_thread(closed):
        closed.close()
        assert [call(closed, method, "vm", 8) for method in METHODS] == ["ClientClosed"] * 3
        check_invariant(path, guard, probe)
    check_free(path, guard, probe)


@pytest.mark.parametrize("way", FORKS)
@pytest.mark.parametrize(
    ("function", "arguments", "result"),
    [
        ("leave", (), "done"),
        *(("call", (method, "other", 8), "done") for method in METHODS),
        *(("call", (method, "vm", 8), "BackendUnavailable") for method in METHODS),
    ],
)
def test_child_neither_has_nor_releases_the_lock(
    path, guard, probe, holder, way, function, arguments, result
):
    assert holder("enter", path, "vm", 7) == "done"
    line = expression(function, *((path, *arguments) if arguments else ()))
    assert holder("run_child", way, line) == result
    check_invariant(path, guard, probe)
    holder("leave")
    check_free(path, guard, probe)


@pytest.mark.parametrize("way", FORKS)
def test_child_keeps_its_own_lock_when_it_leaves_an_inherited_block(
    path, guard, probe, victim, way
):
    assert victim("enter", path, "vm", 7) == "done"
    assert victim("hand_over", way) == "done"
    assert victim("enter", path, "vm", 7) == "done"
    assert victim("inherited.close") == "done"
    check_invariant(path, guard, probe)
    assert victim("leave") == "done"
    check_free(path, guard, probe)


@pytest.mark.parametrize("way", FORKS)
def test_killed_process_frees_the_vm_although_its_child_lives(path, guard, probe, victim, way):
    assert victim("enter", path, "vm", 7) == "done"
    assert victim("start_idle_child", way) == "done"
    check_invariant(path, guard, probe)
    victim.popen.kill()
    victim.popen.wait()
    check_free(path, guard, probe)


def test_each_of_many_blocks_frees_only_its_own_vm(path, guard, probe):
    """The locks share one descriptor, and are ordered by a hash of the name."""
    idle = count_descriptors(path)
    with ExitStack() as stack:
        blocks = {f"vm-{number}": stack.enter_context(ExitStack()) for number in range(6)}
        for vm, block in blocks.items():
            block.enter_context(block_in_thread(guard, vm))
        assert count_descriptors(path) == idle + 1
        for ended in list(blocks):
            blocks.pop(ended).close()
            assert probe("call", path, "exclusively", ended, 8) == "done"
            assert call(guard, "exclusively", ended, 7) == "StaleToken"
            for vm in blocks:
                assert probe("call", path, "admit", vm, 8) == "BackendUnavailable"
                assert call(guard, "admit", vm, 8) == "BackendUnavailable"
    assert count_descriptors(path) == idle


def test_block_excludes_other_processes_without_the_locks_of_linux(path, guard, probe, monkeypatch):
    monkeypatch.delattr(fcntl, "F_OFD_SETLK")
    with block_in_thread(guard):
        check_invariant(path, guard, probe)


def test_ten_thousand_vms_have_different_locks(guard):
    offsets = {namelocks._Call(guard._locks, f"vm-{n}").offset for n in range(10_000)}
    assert len(offsets | {offset + 1 for offset in offsets}) == 20_000


# -- waiting --------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["thread", "process"])
@pytest.mark.parametrize("method", METHODS)
def test_waiting_call_runs_after_the_block(path, guard, probe, holder, method, place):
    """The call waits behind another one, which then times out."""

    def start_waiter(*_):
        waiters.append(pool.submit(call, patient, method, "vm", 8))
        wait_for_calls(2 if place == "process" else 3)
        return BackendUnavailable("the wait is over")

    waiters = []
    with Guard(path, wait=LONG) as patient, ThreadPoolExecutor(1) as pool:
        with ExitStack() as block:
            if place == "process":
                assert holder("enter", path, "vm", 7) == "done"
                block.callback(holder, "leave")
            else:
                block.enter_context(block_in_thread(patient))
            with patch.object(guard._file, "make_error", start_waiter):
                assert call(guard, "admit", "vm", 8) == "BackendUnavailable"
            [waiter] = waiters
            check_invariant(path, guard, probe)
            assert not waiter.done()
        assert waiter.result() == "done"
    assert guard.highest("vm", Slot.SYNC) == (0 if method == "forget" else 8)


def test_timeout_names_the_vm_and_the_wait(path, holder):
    with Guard(path, wait=0.1) as guard:
        assert holder("enter", path, "vm", 7) == "done"
        with pytest.raises(BackendUnavailable, match=r"another process kept 'vm' locked for 0\.1"):
            guard.admit("vm", sync(8))


def test_threads_get_a_vm_in_the_order_of_their_calls(path, guard):
    order = []

    def write(number):
        with patient.exclusively("vm", sync(7)):
            order.append(number)

    with Guard(path, wait=LONG) as patient, ThreadPoolExecutor(8) as pool:
        with patient.exclusively("vm", sync(7)):
            for number in range(8):
                pool.submit(write, number)
                wait_for_calls(number + 2)
                assert call(guard, "admit", "vm", 8) == "BackendUnavailable"  # leaves the queue
        write(8)
    assert order == list(range(9))


def test_waiter_of_a_closed_guard_is_not_admitted(path, guard):
    with Guard(path, wait=LONG) as closed, ThreadPoolExecutor(1) as pool:
        with guard.exclusively("vm", sync(7)):
            waiter = pool.submit(closed.admit, "vm", sync(8))
            wait_for_calls(2)
            closed.close()
        assert isinstance(waiter.exception(), ClientClosed)
    assert guard.highest("vm", Slot.SYNC) == 7


def wait_for_waiter(path, pid):
    """Wait until the process ``pid`` has told other processes that it waits for a lock."""
    inode = Path(f"{path}-locks").stat().st_ino
    wait_for(
        lambda: any(
            f"READ {pid} " in line and f":{inode} " in line
            for line in Path("/proc/locks").read_text().splitlines()
        ),
        "the waiter's lock",
    )


@contextmanager
def frozen_waiter(path, guard, victim):
    """Let ``victim`` wait for a block with the token 8, stop that process, and end the block."""
    with guard.exclusively("vm", sync(7)):
        victim.send("enter", path, "vm", 8, LONG)
        wait_for_waiter(path, victim.popen.pid)
        victim.popen.send_signal(signal.SIGSTOP)
        os.waitpid(victim.popen.pid, os.WUNTRACED)
    yield
    victim.popen.send_signal(signal.SIGCONT)
    assert victim.receive() == "done"


def test_next_block_of_the_old_holder_gives_way_to_a_waiting_process(path, guard, victim):
    with frozen_waiter(path, guard, victim):
        assert call(guard, "exclusively", "vm", 7) == "BackendUnavailable"
    assert victim("leave") == "done"
    with pytest.raises(StaleToken):
        guard.admit("vm", sync(7))


def test_frozen_waiter_does_not_keep_the_vm_locked(path, guard, victim):
    with Guard(path, wait=5) as patient, frozen_waiter(path, guard, victim):
        assert call(patient, "exclusively", "vm", 7) == "done"


# -- several blocks of one thread -----------------------------------------------------------------


@pytest.mark.parametrize("leaver", ["same thread", "another thread"])
@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_thread_is_refused_only_for_the_vms_of_its_open_blocks(path, guard, probe, order, leaver):
    """A pooled thread enters the blocks of several requests, which end in any order."""
    blocks = {vm: ExitStack() for vm in "abc"}
    with ThreadPoolExecutor(1) as pool:
        for vm, block in blocks.items():
            block.enter_context(guard.exclusively(vm, sync(7)))
        for ended in order:
            block = blocks.pop(ended)
            if leaver == "same thread":
                block.close()
            else:
                pool.submit(block.close).result()
            for vm, method in product("abc", METHODS):
                results = [
                    call(guard, method, vm, 7),
                    pool.submit(call, guard, method, vm, 7).result(),
                ]
                refusals = ["BadRequest", "BackendUnavailable"]
                assert results == (refusals if vm in blocks else ["done", "done"])
            for vm in "abc":
                result = probe("call", path, "forget", vm, 7)
                assert result == ("BackendUnavailable" if vm in blocks else "done")


def test_new_thread_with_the_id_of_an_ended_one_waits_for_its_block(guard, monkeypatch):
    same_id = SimpleNamespace(**vars(threading) | {"get_ident": lambda: 1})
    monkeypatch.setattr(namelocks, "threading", same_id)
    with ExitStack() as block:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(block.enter_context, guard.exclusively("vm", sync(7))).result()
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(call, guard, "admit", "vm", 8).result() == "BackendUnavailable"


def test_block_keeps_its_lock_when_its_own_thread_closes_the_guard(path, guard, probe):
    with Guard(path) as closed, closed.exclusively("vm", sync(7)):
        closed.close()
        check_invariant(path, guard, probe)
    check_free(path, guard, probe)


def test_name_with_the_same_hash_does_not_release_the_lock(path, guard, probe, monkeypatch):
    with guard.exclusively("vm", sync(7)):
        monkeypatch.setattr(namelocks, "blake2b", lambda _, **size: blake2b(b"vm", **size))
        assert call(guard, "exclusively", "other", 7) == "BadRequest"
        assert probe("call", path, "admit", "vm", 8) == "BackendUnavailable"


def test_block_of_a_vm_contains_another_spelling_but_not_a_resource_of_its_name(guard):
    with guard.exclusively("VM", granted(7, "vm", "VM")):
        with guard.exclusively("vm", granted(1, "vm", "vm")):
            pass
        with pytest.raises(BadRequest, match="lock of 'VM'"):
            guard.admit("VM", granted(7, "resource", "VM"))


def test_processes_whose_threads_wait_crosswise_get_no_deadlock_error(path, guard, holder):
    """A waiting `fcntl.lockf` would fail with EDEADLK, although the block of "b" can end."""
    with Guard(path, wait=LONG) as patient, ThreadPoolExecutor(1) as pool:
        assert holder("enter", path, "a", 7) == "done"
        with guard.exclusively("b", sync(7)):
            waiter = pool.submit(call, patient, "exclusively", "a", 8)
            holder.send("enter", path, "b", 7, LONG)
            wait_for_waiter(path, os.getpid())
            wait_for_waiter(path, holder.popen.pid)
        assert holder.receive() == "done"
        assert holder("leave") == "done"
        assert waiter.result() == "done"


def test_callers_that_nest_in_opposite_orders_continue_when_the_first_wait_ends(path, guard):
    def nest():
        with patient.exclusively("a", sync(7)):
            return call(patient, "exclusively", "b", 7)

    with Guard(path, wait=LONG) as patient, ThreadPoolExecutor(1) as pool:
        with guard.exclusively("b", sync(7)):
            other = pool.submit(nest)
            wait_for_calls(3)
            with pytest.raises(BackendUnavailable, match="nested in different orders"):
                guard.admit("a", sync(7))
        assert other.result() == "done"


@pytest.fixture
def move_disk():
    """Provide the manual's function that guards several VMs."""
    page = (Path(__file__).parents[3] / "docs" / "explanation" / "fencing.md").read_text()
    names = {}
    exec(re.search(r"(?s)from contextlib import ExitStack\n.*?\n(?=with )", page)[0], names)
    return names["move_disk"]


def test_callers_of_the_manuals_recipe_do_not_deadlock(path, guard, move_disk):
    """With the order of its argument, each caller would get one VM and wait for the other."""
    with Guard(path, wait=5) as patient, ThreadPoolExecutor(2) as pool:
        with guard.exclusively("a", sync(7)), guard.exclusively("b", sync(7)):
            moves = [
                pool.submit(move_disk, patient, dict.fromkeys(order, sync(7)))
                for order in ("ab", "ba")
            ]
            wait_for_calls(4)
        assert [move.exception() for move in moves] == [None, None]


@pytest.mark.parametrize("stale", "ab")
def test_manuals_recipe_changes_nothing_if_one_fence_is_stale(guard, move_disk, stale, capsys):
    guard.admit(stale, sync(8))
    with pytest.raises(StaleToken):
        move_disk(guard, dict.fromkeys("ab", sync(7)))
    assert capsys.readouterr().out == ""
    move_disk(guard, dict.fromkeys("ab", sync(8)))
    assert capsys.readouterr().out == "disk moved\n"


# -- the side file --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_replaced", [False, True])
def test_guard_admits_nothing_after_its_side_file_is_lost(path, guard, holder, is_replaced):
    assert holder("enter", path, "vm", 7) == "done"
    Path(f"{path}-locks").unlink()
    if is_replaced:
        Guard(path).close()
    with pytest.raises(RecordError, match=r"guard\.db-locks was (deleted|replaced) while"):
        guard.admit("vm", sync(8))


def test_side_file_that_is_lost_during_the_wait_for_the_marks_is_noticed(path, guard, monkeypatch):
    write = guard._file.write

    def delayed_write(action):
        Path(f"{path}-locks").unlink()
        write(action)

    monkeypatch.setattr(guard._file, "write", delayed_write)
    assert call(guard, "exclusively", "vm", 7) == "RecordError"
    assert guard.highest("vm", Slot.SYNC) == 0


def test_guard_with_a_lost_side_file_does_not_release_the_locks_in_the_new_one(path, guard, probe):
    Path(f"{path}-locks").rename(path.with_name("old"))
    with Guard(path, wait=0) as new, block_in_thread(new):
        assert call(guard, "admit", "other", 8) == "RecordError"
        check_invariant(path, new, probe)


@pytest.mark.parametrize("create", [os.mkdir, os.mkfifo, partial(os.symlink, "target")])
def test_side_file_that_is_not_a_regular_file_is_rejected(path, create):
    create(f"{path}-locks")
    with pytest.raises(BackendUnavailable, match=r"guard\.db-locks is not a regular file"):
        Guard(path)
    assert sorted(file.name for file in path.parent.iterdir()) == ["guard.db", "guard.db-locks"]


def test_side_file_gets_the_mode_and_the_owner_of_the_file(path):
    path.touch()
    path.chmod(0o666)
    if os.geteuid() == 0:
        os.chown(path, 61001, 61000)
    Guard(path).close()
    file, side = path.stat(), Path(f"{path}-locks").stat()
    assert (side.st_mode, side.st_uid, side.st_gid) == (file.st_mode, file.st_uid, file.st_gid)


# -- resources ------------------------------------------------------------------------------------


def test_guard_keeps_no_memory_for_a_vm(guard):
    tracemalloc.start()
    try:
        for number in range(300):
            guard.forget(f"vm-{number}")  # takes the lock, and needs no fsync
        gc.collect()
        only_locks = tracemalloc.Filter(inclusive=True, filename_pattern=namelocks.__file__)
        traces = tracemalloc.take_snapshot().filter_traces([only_locks]).traces
    finally:
        tracemalloc.stop()
    assert sum(trace.size for trace in traces) < 3000
