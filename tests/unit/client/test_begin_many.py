"""Tests of `begin_many`, which acquires jobs on all given VMs or on none, with both APIs.

``clients(name)`` opens a client on the test's store. A step is a sync job nested in an async job
(``nested()``); it needs the VM's sync slot, which a waiting `begin_many` may be holding.
"""

from __future__ import annotations

import asyncio
import copy
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

from distjob import (
    AgentJob,
    AsyncJob,
    BadRequest,
    Client,
    ClientClosed,
    Job,
    JobEvicted,
    JobTimeout,
    LeaseLost,
    NotOwner,
    QueueFull,
    Slot,
)
from distjob._util import clock
from distjob.aio import AsyncClient
from distjob.hooks import Begun, Ended, Event, Lost
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.growth import assert_linear
from support.sessions import LONG_TTL
from support.wait import until

BOTH_APIS = pytest.mark.parametrize("open_store", ["memory", "memory+asyncio"], indirect=True)
TIMEOUT = 60.0
THREE_JOBS = {"c": Job.MODIFY, "a": Job.MODIFY, "b": Job.MODIFY}
FORTY_JOBS = THREE_JOBS | {f"b-{number}": Job.MODIFY for number in range(37)}
"""A call of this size does not look for lost jobs after each begin. The last VM is still "c"."""
BOTH_SIZES = pytest.mark.parametrize("wanted", [THREE_JOBS, FORTY_JOBS], ids=["3", "40"])


def waiting_controllers(client: Any, vm: str) -> list[str]:
    return [waiter.controller for waiter in client.status(vm).waiters]


def only_holder(vm: str, client: Any) -> Any:
    """Return the only holder of ``vm``."""
    [holder] = client.status(vm).holders
    return holder


def submit_begin_many(
    pool: ThreadPoolExecutor, client: Any, other: Any, wanted: Any = THREE_JOBS
) -> Future[Any]:
    """Begin the ``wanted`` jobs in ``pool``, and return when the call waits for "c" or is done."""
    future = pool.submit(client.begin_many, wanted, wait=TIMEOUT)
    until(lambda: waiting_controllers(other, "c") or future.done())
    return future


# -- success --------------------------------------------------------------------------------------


@BOTH_APIS
def test_jobs_of_all_kinds_are_held_and_ended_together(clients: Any) -> None:
    client, other = clients("me"), clients("other")
    requested = {
        "sync": Job.SUSPEND,
        "text": "modify",
        "agent": AgentJob.MODIFY,
        "both": (Job.QUERY, AgentJob.QUERY),
        "long": AsyncJob.BACKUP,
        "long text": "migration out",
    }
    with client.begin_many(requested, api="all at once") as leases:
        leases.check()
        assert leases.remaining > 0
        assert not leases.lost
        assert [(vm, leases[vm].job) for vm in requested] == [
            ("sync", "suspend"),
            ("text", "modify"),
            ("agent", "agent modify"),
            ("both", "query + agent query"),
            ("long", "async backup"),
            ("long text", "async migration out"),
        ]
        assert leases["agent"].slot is Slot.AGENT
        leases["long"].nested().end()  # Only the lease of an async job has nested().
        assert {status.vm for status in other.list()} == set(requested)
        assert only_holder("sync", other).api == "all at once"
        assert only_holder("sync", other).token == leases["sync"].token
        leases["text"].end()
        leases.check()
        assert leases.remaining > 0
    assert leases.ended
    assert leases.remaining == 0
    assert other.list() == []
    for call in (leases.end, leases.check, leases.__enter__, lambda: leases.on_lost(print)):
        with pytest.raises(NotOwner):
            call()


@BOTH_APIS
def test_jobs_begin_in_vm_name_order_and_end_in_reverse_order(open_store: Any) -> None:
    events: list[Event] = []
    with open_store.client(hooks=[events.append]) as jobs:
        jobs.begin_many(THREE_JOBS).end()
    order = [(type(event), event.vm) for event in events if isinstance(event, Begun | Ended)]
    assert order == [*((Begun, vm) for vm in "abc"), *((Ended, vm) for vm in "cba")]


def test_result_is_a_mapping_of_leases_that_cannot_be_copied() -> None:
    with Client(MemoryStore(MemoryServer())) as jobs, jobs.begin_many(THREE_JOBS) as leases:
        assert list(leases) == list(THREE_JOBS)
        assert len(leases) == 3
        assert "a" in leases
        assert {vm: lease.vm for vm, lease in leases.items()} == {vm: vm for vm in THREE_JOBS}
        assert "token" in repr(leases)
        with pytest.raises(TypeError, match="belong to their client"):
            copy.copy(leases)


@BOTH_APIS
@pytest.mark.parametrize(
    ("jobs", "message"),
    [
        ({}, "at least one VM"),
        (["a"], "takes {vm: job, ...}, not list"),
        ({"a": "modify", "": "modify"}, "is empty"),
        ({"a": "modify", b"b": "modify"}, "decode bytes"),
        ({"a": "modfy"}, "did you mean 'modify'"),
        ({"a": Job.ASYNC}, "is an internal job type"),
        ({"a": (Job.MODIFY, Job.QUERY)}, "Job.QUERY is a sync job"),
        ({"a": (AsyncJob.SAVE, AgentJob.QUERY)}, "pass it to begin_async"),
        ({"a": None}, "None is not a sync job"),
    ],
)
def test_invalid_arguments_are_rejected_before_any_job_begins(
    clients: Any, jobs: Any, message: str
) -> None:
    client = clients("me")
    with pytest.raises(BadRequest, match=message):
        client.begin_many(jobs)
    with pytest.raises(BadRequest, match="wait must be a number"):
        client.begin_many(THREE_JOBS, wait=-1)
    assert client.list() == []


# -- failure --------------------------------------------------------------------------------------


@BOTH_APIS
def test_timeout_names_the_blocker_and_releases_the_other_jobs(clients: Any) -> None:
    client, other = clients("me"), clients("other")
    with other.begin("b", Job.MODIFY, api="attach"):
        with pytest.raises(JobTimeout) as caught:
            client.begin_many(THREE_JOBS, wait=0.01)
        error = caught.value
        assert (error.vm, error.job) == ("b", "modify")
        assert [holder.ticket.owner.controller for holder in error.blockers] == ["other"]
        assert str(error).startswith(
            "cannot acquire state change lock (held by monitor=attach): VM 'b'"
        )
        [note] = error.__notes__
        assert "VM 'b' was one of 3" in note
        assert note.endswith("already held was given back: 'a'")
        assert [status.vm for status in other.list()] == ["b"]
        assert waiting_controllers(other, "b") == []
        with pytest.raises(JobTimeout) as caught:
            client.begin_many({"b": Job.MODIFY, "c": Job.MODIFY}, wait=0)
        assert caught.value.__notes__[0].endswith("none of the others was held")
        with pytest.raises(JobTimeout) as caught:
            client.begin_many({"b": Job.MODIFY}, wait=0)
        assert not hasattr(caught.value, "__notes__")


@BOTH_APIS
def test_full_queue_releases_the_jobs_already_acquired(clients: Any) -> None:
    client, other = clients("me", max_queued=1), clients("other")
    with other.begin("c", Job.MODIFY):
        with pytest.raises(QueueFull) as caught:
            client.begin_many(THREE_JOBS)
        assert caught.value.vm == "c"
        assert [status.vm for status in other.list()] == ["c"]


@BOTH_APIS
def test_queued_call_ends_with_a_grant_or_when_the_client_closes(
    clients: Any, pool: ThreadPoolExecutor
) -> None:
    client, other = clients("me"), clients("other")
    blocker = other.begin("c", Job.MODIFY)
    future = submit_begin_many(pool, client, other)
    blocker.end()
    leases = future.result(TIMEOUT)
    leases.end()
    blocker = other.begin("c", Job.MODIFY)
    future = submit_begin_many(pool, client, other)
    client.close()
    with pytest.raises(ClientClosed):
        future.result(TIMEOUT)
    blocker.end()
    assert other.list() == []


# -- loss during the call -------------------------------------------------------------------------


@BOTH_APIS
@BOTH_SIZES
def test_job_evicted_during_the_call_is_acquired_again(
    clients: Any, pool: ThreadPoolExecutor, wanted: Any
) -> None:
    events: list[Event] = []
    client, other = clients("me", hooks=[events.append]), clients("other")
    blocker = other.begin("c", Job.MODIFY)
    future = submit_begin_many(pool, client, other, wanted)
    first = {vm: only_holder(vm, other) for vm in "ab"}
    other.evict("a", [first["a"].ticket])
    until(lambda: any(isinstance(event, Lost) and event.vm == "a" for event in events))
    blocker.end()
    with future.result(TIMEOUT) as leases:
        leases.check()
        assert {vm: only_holder(vm, other).token for vm in wanted} == {
            vm: leases[vm].token for vm in wanted
        }
        assert leases["a"].token > first["a"].token
        assert leases["b"].token > first["b"].token  # VMs later in the order were released too.
    assert other.list() == []


class _SessionLossHook:
    """A hook that loses the session when the last job begins, at most ``times`` times."""

    def __init__(self, times: int) -> None:
        self.client: Any = None
        self.times = times

    def __call__(self, event: Event) -> None:
        if isinstance(event, Begun) and event.vm == "c" and self.times:
            self.times -= 1
            state = self.client._state
            state.lose_session(state.session, "by the test")


def test_session_loss_before_the_deadline_acquires_all_jobs_again() -> None:
    with Client(MemoryStore(MemoryServer()), ttl=5, hooks=[hook := _SessionLossHook(2)]) as jobs:
        hook.client = jobs
        with jobs.begin_many(THREE_JOBS, wait=TIMEOUT) as leases:
            leases.check()
    assert hook.times == 0


@BOTH_SIZES
def test_session_loss_after_the_deadline_raises_lease_lost(wanted: Any) -> None:
    server = MemoryServer()
    with Client(MemoryStore(server), hooks=[hook := _SessionLossHook(1)]) as jobs:
        hook.client = jobs
        with pytest.raises(LeaseLost, match=r"VM 'a'.*by the test") as caught:
            jobs.begin_many(wanted, wait=0)
        assert (caught.value.vm, caught.value.job) == ("a", "modify")


@pytest.mark.parametrize("aborted", [None, "a", "b"])
def test_eviction_after_the_deadline_raises_job_evicted_only_after_an_abort(aborted: Any) -> None:
    server, lost = MemoryServer(), threading.Event()

    def evict_before_the_return(event: Event) -> None:
        if isinstance(event, Lost) and event.vm == "a":
            lost.set()
        elif isinstance(event, Begun) and event.vm == "c":
            if aborted:
                other.abort(aborted, reason="stays")
            for vm in "ab":
                other.evict(vm, [only_holder(vm, other).ticket], reason="stays")
            lost.wait(TIMEOUT)

    with (
        Client(MemoryStore(server), ttl=TIMEOUT) as other,
        Client(MemoryStore(server), ttl=TIMEOUT, hooks=[evict_before_the_return]) as jobs,
    ):
        with pytest.raises(JobEvicted if aborted else LeaseLost, match="back: 'b', 'c'") as caught:
            jobs.begin_many({"a": AsyncJob.BACKUP, "b": AsyncJob.BACKUP, "c": Job.MODIFY}, wait=0)
        assert not aborted or caught.value.reason == "stays"
        assert other.list() == []


# -- interruption ---------------------------------------------------------------------------------


class _InterruptingStore(MemoryStore):
    """A store that raises `KeyboardInterrupt` before or after the main thread's k-th commit."""

    def __init__(self, server: MemoryServer, *, after: bool) -> None:
        super().__init__(server)
        self.after = after
        self.k = 0

    def commit(self, *args: Any) -> Any:
        in_main_thread = threading.current_thread() is threading.main_thread()
        self.k -= in_main_thread
        interrupted = in_main_thread and self.k == 0
        if interrupted and not self.after:
            raise KeyboardInterrupt
        reply = super().commit(*args)
        if interrupted:
            raise KeyboardInterrupt
        return reply


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
def test_keyboard_interrupt_at_any_commit_leaves_no_ticket(after: bool) -> None:
    server, k, interrupted = MemoryServer(), 0, 0
    with Client(MemoryStore(server)) as other:
        while k == interrupted:
            k += 1
            store = _InterruptingStore(server, after=after)
            with Client(store) as jobs:
                store.k = k
                try:
                    jobs.begin_many(THREE_JOBS).end()
                except KeyboardInterrupt:
                    interrupted += 1
                until(lambda: other.list() == [])
    # Three commits begin the jobs, and three end them.
    assert interrupted == 6


def test_closing_a_suspended_coroutine_releases_its_jobs() -> None:
    """A closed coroutine cannot await, so the client's background task must release the jobs."""

    async def steps() -> None:
        server = MemoryServer()
        async with (
            AsyncClient(await AsyncMemoryStore.connect(server)) as other,
            AsyncClient(await AsyncMemoryStore.connect(server)) as jobs,
        ):
            blocker = await other.begin("c", Job.MODIFY)
            abandoned = jobs.begin_many(THREE_JOBS)
            task = asyncio.create_task(_await(abandoned))
            while not (await other.status("c")).waiters:
                await asyncio.sleep(0)
            abandoned.close()
            while [status.vm for status in await other.list()] != ["c"]:
                await asyncio.sleep(0)
            await blocker.end()
            task.cancel()
            await asyncio.wait([task])
            leases = await jobs.begin_many(THREE_JOBS)
            await leases.end()
            assert await other.list() == []

    async def _await(coroutine: Any) -> None:
        await coroutine

    asyncio.run(steps())


# -- loss while the jobs are held -----------------------------------------------------------------


@BOTH_APIS
def test_losses_call_on_lost_once_and_the_remaining_job_is_ended(clients: Any) -> None:
    client, other, calls = clients("me"), clients("other"), []
    with pytest.raises(LeaseLost, match="VM 'b'"), client.begin_many(THREE_JOBS) as leases:  # noqa: PT012
        leases.on_lost(lambda: calls.append("lost"))
        other.evict("b", [only_holder("b", other).ticket])
        other.evict("c", [only_holder("c", other).ticket])
        until(lambda: leases["b"].lost and leases["c"].lost)
        assert leases.lost
        assert leases.remaining == 0
        with pytest.raises(LeaseLost):
            leases.check()
        until(lambda: calls)
    assert other.list() == []
    assert calls == ["lost"]


@BOTH_APIS
def test_lost_lease_does_not_replace_the_exception_of_the_block(clients: Any) -> None:
    client, other = clients("me"), clients("other")
    with pytest.raises(KeyError) as caught, client.begin_many(THREE_JOBS) as leases:  # noqa: PT012
        other.evict("b", [only_holder("b", other).ticket])
        until(lambda: leases["b"].lost)
        raise KeyError("mine")
    assert "ending the jobs also failed" in caught.value.__notes__[0]
    assert other.list() == []


def test_lost_lease_cancels_the_block_on_asyncio() -> None:
    async def steps() -> None:
        server = MemoryServer()
        async with (
            AsyncClient(await AsyncMemoryStore.connect(server)) as other,
            AsyncClient(await AsyncMemoryStore.connect(server)) as jobs,
        ):

            async def body() -> None:
                async with jobs.begin_many(THREE_JOBS) as leases, leases.cancel_if_lost():
                    [holder] = (await other.status("b")).holders
                    await other.evict("b", [holder.ticket])
                    await asyncio.sleep(TIMEOUT)

            with pytest.raises(LeaseLost, match="VM 'b'"):
                await body()
            assert await other.list() == []

    asyncio.run(steps())


# -- steps of another caller ----------------------------------------------------------------------


@BOTH_APIS
def test_waiting_call_does_not_block_the_steps_of_the_job_it_waits_for(
    clients: Any, pool: ThreadPoolExecutor
) -> None:
    owner, client = clients("owner"), clients("me")
    with owner.begin_many({"a": "snapshot", "c": "snapshot"}) as snapshots:
        future = pool.submit(
            client.begin_many, {"a": "query", "b": "modify", "c": "modify"}, wait=TIMEOUT
        )
        until(lambda: waiting_controllers(owner, "c"))
        with snapshots["a"].nested(wait=TIMEOUT / 4):
            # This job blocks no step, so it is kept.
            assert only_holder("b", owner).controller == "me"
    with future.result(TIMEOUT) as leases:
        leases.check()
        assert {vm: only_holder(vm, owner).token for vm in "abc"} == {
            vm: leases[vm].token for vm in "abc"
        }
    assert owner.list() == []


@BOTH_APIS
def test_call_releases_a_later_vm_before_it_waits_for_an_earlier_one(
    clients: Any, pool: ThreadPoolExecutor
) -> None:
    owner, client = clients("owner"), clients("me")
    backup, blocker = owner.begin_async("a", "backup"), owner.begin("b", "modify")
    future = pool.submit(client.begin_many, {"a": "query", "b": "modify"}, wait=TIMEOUT)
    until(lambda: waiting_controllers(owner, "b"))
    with backup.nested(wait=TIMEOUT / 4):
        until(lambda: waiting_controllers(owner, "b"))
        blocker.end()
        until(lambda: waiting_controllers(owner, "a"))
        owner.begin("b", "modify", wait=TIMEOUT / 4).end()
    future.result(TIMEOUT).end()
    backup.end()
    assert owner.list() == []


@BOTH_APIS
def test_call_that_released_a_sync_job_times_out_at_its_own_deadline(
    clients: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Release the sync job on "a" at once instead of keeping it while the call waits for "b".
    monkeypatch.setattr("distjob.protocol.begin_many.MAX_NESTED_DELAY", 0.0)
    owner, client = clients("owner"), clients("me")
    with owner.begin_many({"a": "snapshot", "b": "snapshot"}):
        started = clock.monotonic()
        with pytest.raises(JobTimeout) as caught:
            client.begin_many({"a": "query", "b": "modify"}, wait=0.3)
        assert clock.monotonic() - started >= 0.3
        assert caught.value.vm == "b"
        assert only_holder("a", owner).controller == "owner"


@pytest.mark.parametrize("beside_async_jobs", [False, True])
def test_work_is_linear_in_the_number_of_vms(server: MemoryServer, beside_async_jobs: bool) -> None:
    def prepare(size: int) -> Any:
        vms = [f"vm-{size}-{number}" for number in range(size)]
        if beside_async_jobs:
            held.enter_context(client.begin_many(dict.fromkeys(vms, AsyncJob.BACKUP)))
        return lambda: client.begin_many(dict.fromkeys(vms, Job.QUERY)).end()

    with Client(MemoryStore(server), ttl=LONG_TTL) as client, ExitStack() as held:
        assert_linear(prepare, "distjob.protocol.begin_many", step=100)
