"""Which fences a guard admits and rejects, in one thread and in several.

A fence has a floor, the lowest valid token, for each slot: ``Fence(own slots, sync, agent,
async)``. A guard's marks are the highest floors that it has admitted; ``marks_of`` lists them in
that order. ``fence(n, slot)`` and ``sync(n)`` have the token n in their own slot and the floor 1 in
the others.
"""

from __future__ import annotations

import asyncio
import pickle
import sqlite3
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from distjob import fencing
from distjob.errors import BackendUnavailable, BadRequest, ClientClosed, StaleToken
from distjob.rules.fence import MAX_TOKEN, Fence
from distjob.rules.jobs import Slot
from support.guards import Guard, fence, marks_of, sync


def test_marks_rise_and_never_fall(guard: fencing.Guard) -> None:
    assert guard.highest("vm", Slot.SYNC) == 0
    guard.admit("vm", sync(5))
    guard.admit("vm", sync(5))
    guard.admit("vm", sync(MAX_TOKEN - 1))
    guard.admit("vm", sync(MAX_TOKEN))
    with pytest.raises(StaleToken):
        guard.admit("vm", sync(5))
    assert guard.highest("vm", Slot.SYNC) == MAX_TOKEN


def test_stale_token_error_names_both_tokens_and_can_be_pickled(guard: fencing.Guard) -> None:
    guard.admit("vm\x00ü", fence(12, Slot.ASYNC))
    with pytest.raises(StaleToken) as caught:
        guard.admit("vm\x00ü", fence(10, Slot.ASYNC))
    unpickled = pickle.loads(pickle.dumps(caught.value))
    assert (unpickled.vm, unpickled.slot, unpickled.token, unpickled.highest) == (
        "vm\x00ü",
        "async",
        10,
        12,
    )
    for part in ("10", "12", repr("vm\x00ü"), "async slot", "the job has another holder"):
        assert part in str(unpickled)


def test_slots_and_vms_have_independent_marks(guard: fencing.Guard) -> None:
    guard.admit("vm", sync(12))
    guard.admit("vm", fence(10, Slot.ASYNC))
    guard.admit("vm", fence(1, Slot.AGENT))
    guard.admit("vm\x00", sync(1))
    guard.admit("VM", sync(1))
    assert marks_of(guard) == [12, 1, 10]


@pytest.mark.parametrize("value", [7, "sync", None, ("sync", 1, 1, 1)])
def test_value_that_is_not_a_fence_is_rejected(guard: fencing.Guard, value: object) -> None:
    with pytest.raises(BadRequest, match=r"lease\.fence"):
        guard.admit("vm", value)  # type: ignore[arg-type]


@pytest.mark.parametrize("vm", ["", "x" * 256, "\ud800", None, b"vm"])
def test_invalid_vm_name_is_rejected(guard: fencing.Guard, vm: object) -> None:
    with pytest.raises(BadRequest):
        guard.admit(vm, sync(1))  # type: ignore[arg-type]


@pytest.mark.parametrize("slot", ["SYNC", "", None, 3, []])
def test_invalid_slot_is_rejected(guard: fencing.Guard, slot: object) -> None:
    with pytest.raises(BadRequest, match="sync, agent, async"):
        guard.highest("vm", slot)  # type: ignore[arg-type]


def test_marks_persist_when_the_guard_is_reopened(path: Path) -> None:
    with Guard(path) as guard:
        guard.admit("vm", sync(7))
    with Guard(path) as guard, pytest.raises(StaleToken):
        guard.admit("vm", sync(6))


def test_marks_are_committed_before_the_exclusive_block_runs(
    guard: fencing.Guard, path: Path
) -> None:
    with guard.exclusively("vm", sync(7)), closing(sqlite3.connect(path)) as other:
        select = "SELECT slot, token FROM marks WHERE vm = CAST('vm' AS BLOB)"
        assert other.execute(select).fetchall() == [*(("agent", 1), ("async", 1), ("sync", 7))]


def test_other_guards_admit_nothing_for_the_vm_of_an_exclusive_block(
    guard: fencing.Guard, path: Path
) -> None:
    with guard.exclusively("vm", sync(7)), Guard(path, wait=0.1) as other:
        assert other.highest("vm", Slot.SYNC) == 7
        with pytest.raises(BackendUnavailable, match=r"'vm' locked for 0\.1 s"):
            other.admit("vm", sync(8))
        other.admit("another", sync(8))
    guard.admit("vm", sync(8))


def test_exclusive_block_does_not_run_with_a_stale_fence(guard: fencing.Guard) -> None:
    guard.admit("vm", sync(8))
    with pytest.raises(StaleToken), guard.exclusively("vm", sync(7)):
        pytest.fail("ran")
    guard.admit("vm", sync(9))


def test_exception_in_an_exclusive_block_releases_the_lock(
    guard: fencing.Guard, path: Path
) -> None:
    with pytest.raises(ZeroDivisionError), guard.exclusively("vm", sync(7)):
        raise ZeroDivisionError
    with Guard(path, wait=1) as other:
        other.admit("vm", sync(8))


def test_second_call_for_the_vm_inside_its_block_is_rejected(guard: fencing.Guard) -> None:
    with guard.exclusively("vm", sync(7)):
        with pytest.raises(BadRequest, match=r"lock of 'vm'.*exclusively"):
            guard.admit("vm", sync(7))
        assert guard.highest("vm", Slot.SYNC) == 7
    guard.admit("vm", sync(8))


def test_close_is_idempotent_and_admit_then_fails(guard: fencing.Guard) -> None:
    guard.close()
    guard.close()
    with pytest.raises(ClientClosed, match="closed"):
        guard.admit("vm", sync(1))


def test_threads_can_share_a_guard(guard: fencing.Guard) -> None:
    def admit(start: int) -> None:
        for token in range(start, 200, 4):
            with suppress(StaleToken):
                guard.admit("vm", sync(token))
            assert guard.highest("vm", Slot.SYNC) >= token

    threads = [threading.Thread(target=admit, args=(start,)) for start in range(1, 5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert guard.highest("vm", Slot.SYNC) == 199


slots = st.sampled_from([(Slot.SYNC,), (Slot.AGENT,), (Slot.ASYNC,), (Slot.SYNC, Slot.AGENT)])
tokens = st.integers(1, 6) | st.just(MAX_TOKEN)


@settings(
    max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(
    steps=st.lists(
        st.tuples(
            *(st.sampled_from(["a", "b", "a\x00", "🦉"]), slots, st.tuples(tokens, tokens, tokens)),
            st.booleans(),
        ),
        max_size=20,
    )
)
def test_admit_raises_each_mark_to_the_maximum_or_changes_nothing(
    tmp_path_factory: pytest.TempPathFactory,
    steps: list[tuple[str, tuple[Slot, ...], tuple[int, int, int], bool]],
) -> None:
    model: dict[str, list[int]] = {}
    path = tmp_path_factory.mktemp("guard") / "guard.db"
    with Guard(path) as first, Guard(path) as second:
        for vm, job_slots, floors, use_first in steps:
            guard = first if use_first else second
            all_floors = dict(zip(Slot, floors, strict=True)) | dict.fromkeys(job_slots, floors[0])
            marks = model.setdefault(vm, [0, 0, 0])
            if any(
                all_floors[slot] < mark
                for slot, mark in zip(Slot, marks, strict=True)
                if slot in job_slots
            ):
                with pytest.raises(StaleToken):
                    guard.admit(vm, Fence(job_slots, *all_floors.values()))
            else:
                guard.admit(vm, Fence(job_slots, *all_floors.values()))
                model[vm] = list(map(max, marks, all_floors.values()))
        for vm, marks in model.items():
            assert marks_of(first, vm) == marks_of(second, vm) == marks


# -- fences ---------------------------------------------------------------------------------------


def test_admitted_fence_raises_the_marks_of_all_slots(guard: fencing.Guard) -> None:
    guard.admit("vm", Fence((Slot.SYNC, Slot.AGENT), 12, 12, 10))
    assert marks_of(guard) == [12, 12, 10]
    guard.admit("vm", fence(10, Slot.ASYNC))
    with pytest.raises(StaleToken) as caught:
        guard.admit("vm", Fence((Slot.ASYNC,), 99, 99, 9))
    assert (caught.value.slot, caught.value.highest) == ("async", 10)
    assert marks_of(guard) == [12, 12, 10], "a rejected fence must not change any mark"


def test_fence_for_two_slots_is_rejected_if_one_is_stale(guard: fencing.Guard) -> None:
    guard.admit("vm", fence(12, Slot.AGENT))
    with pytest.raises(StaleToken, match="agent slot"):
        guard.admit("vm", Fence((Slot.SYNC, Slot.AGENT), 11, 11, 1))
    assert marks_of(guard) == [1, 12, 1]


def test_exclusive_block_locks_even_if_no_mark_changes(guard: fencing.Guard, path: Path) -> None:
    guard.admit("vm", sync(7))
    with Guard(path, wait=0.1) as other:
        with guard.exclusively("vm", sync(7)), pytest.raises(BackendUnavailable):
            other.admit("vm", sync(8))
        other.admit("vm", sync(8))


def test_forget_resets_only_the_marks_of_the_given_vm(guard: fencing.Guard, path: Path) -> None:
    guard.admit("vm", sync(MAX_TOKEN))
    guard.admit("other", sync(7))
    with Guard(path) as another:
        another.forget("vm")
        another.forget("never seen")
    assert marks_of(guard) == [0, 0, 0]
    guard.admit("vm", sync(1))
    with pytest.raises(StaleToken):
        guard.admit("other", sync(6))
    with guard.exclusively("vm", sync(1)), pytest.raises(BadRequest):
        guard.forget("vm")
    with pytest.raises(BadRequest):
        guard.forget("")


def test_call_from_another_task_during_an_exclusive_block_fails_with_advice(
    guard: fencing.Guard,
) -> None:
    async def main() -> None:
        entered = asyncio.Event()

        async def await_inside_block() -> None:
            with guard.exclusively("vm", sync(1)):
                entered.set()
                await asyncio.sleep(0)

        task = asyncio.create_task(await_inside_block())
        await entered.wait()
        with pytest.raises(BadRequest, match=r"do not await in that body.*asyncio\.to_thread"):
            guard.admit("vm", sync(1))
        guard.admit("other", sync(1))
        await task

    asyncio.run(main())
