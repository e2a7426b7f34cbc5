"""An exception from a signal handler, at any point of a begin or an end, leaves no job held.

A handler runs between two bytecodes of the main thread, so its exception (a timeout, Ctrl-C) can
appear in the middle of a line. A trace function raises one at each point in distjob where Python
runs handlers, one point per iteration.

The final ``len(places) > N`` of a test guards against a tracer that interrupts too few points.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import sys
import threading
import warnings
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from types import CodeType, FrameType
from typing import Any
from weakref import ref

import pytest

import distjob
from distjob import Client, Job, JobTimeout, Lease
from distjob.aio import AsyncClient
from distjob.config import load, open_backend
from distjob.hooks import Ended, Event, Waiting
from distjob.protocol.state import HOUSEKEEPING
from distjob.store import ABSENT, Missed
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.shards import Shards, async_sharded_client
from support.wait import until

pytestmark = pytest.mark.second_tier
PACKAGE = Path(distjob.__file__).parent
SKIPPED = tuple(str(PACKAGE / folder) for folder in ("testing", "backend"))
"""Code that is not interrupted by default: the store, which stands in for any backend."""
COVERED_ELSEWHERE = tuple(str(PACKAGE / folder) for folder in ("rules", "drivers"))
"""Code that the test of a waiter skips, because the other tests cover it."""


class Interrupted(Exception):
    """The exception that the simulated signal handler raises."""


@cache
def signal_check_offsets(code: CodeType) -> frozenset[int]:
    """Return the bytecode offsets before which Python runs signal handlers.

    These are after a call, at the start of a function and at the start of a loop iteration, but not
    between acquiring a lock and entering its ``with`` block. On Python 3.14 that needs
    `signal_safe`, which test_locks.py covers.
    """
    offsets, before = set[int](), ""
    for step in dis.get_instructions(code):
        if before == "RESUME" or (before.startswith("CALL") and "INTRINSIC" not in before):
            offsets.add(step.offset)
        if step.opname == "JUMP_BACKWARD":
            offsets.add(step.argval)
        # Python does not check for signals after an await or a yield from, which RESUME marks with
        # 2 or 3 in the low bits of its argument.
        follows_await = step.opname == "RESUME" and (step.arg or 0) & 3 > 1
        calls_enter = before == "LOAD_SPECIAL" and step.opname == "CALL"
        before = "" if follows_await or calls_enter else step.opname
    return frozenset(offsets)


class Places:
    """Tracks the interruption points. Its length is the number of points tried so far."""

    def __init__(self) -> None:
        self._left: dict[CodeType, set[int]] = {}
        self._tried = 0

    def __len__(self) -> int:
        return self._tried

    def left(self, code: CodeType) -> set[int]:
        """Return the offsets in ``code`` that have not been tried yet."""
        if code not in self._left:
            self._left[code] = set(signal_check_offsets(code))
        return self._left[code]

    def take(self, code: CodeType, offset: int) -> None:
        self._left[code].remove(offset)
        self._tried += 1


class Tracer:
    """A trace function that raises at the first untried point that execution reaches.

    ``place`` then describes that point. It stays empty if no untried point was reached.
    """

    def __init__(self, places: Places, skipped: tuple[str, ...] = SKIPPED) -> None:
        self.places = places
        self.skipped = skipped
        self.place = ""

    def __call__(self, frame: FrameType, event: str, _: object) -> Any:
        """Decide whether to trace a function that starts or resumes."""
        file = frame.f_code.co_filename
        if self.place or not file.startswith(str(PACKAGE)) or file.startswith(self.skipped):
            return None
        if not self.places.left(frame.f_code):
            return None
        caller: FrameType | None = frame
        while caller and caller.f_code.co_name != "__del__":
            caller = caller.f_back
        if caller:  # an exception cannot propagate out of a finalizer
            return None
        frame.f_trace = self._step  # From Python 3.13 on, this must be set before the next line.
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self._step

    def _step(self, frame: FrameType, event: str, _: object) -> Any:
        """Raise if the next bytecode is an untried point."""
        code, offset = frame.f_code, frame.f_lasti
        if event == "opcode" and not self.place and offset in self.places.left(code):
            file = code.co_filename.removeprefix(str(PACKAGE))
            self.place = f"{file}:{frame.f_lineno}, bytecode {offset}"
            self.places.take(code, offset)
            raise Interrupted
        return self._step

    def __enter__(self) -> Tracer:
        # Python 3.12 reports opcodes only if a frame has asked for them before `settrace`.
        sys._getframe().f_trace_opcodes = True
        sys.settrace(self)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(None)


@pytest.fixture
def other(server: MemoryServer) -> Iterator[Client]:
    with Client(MemoryStore(server)) as client:
        yield client


def is_idle(jobs: Client | AsyncClient) -> bool:
    """Return whether the client has no operation in progress and is receiving events again."""
    state = jobs._state
    left = (
        state.locks.locked_keys(),
        state.waiting.by_key,
        state.cleanup.in_flight,
        state.cleanup.pending,
        state.coalesced.by_key,
        state.holdings.by_key,
    )
    # Housekeeping, the client's background task, receives the events while no caller waits.
    return not any(left) and state.waiting.receiver is HOUSEKEEPING


def wait_until_idle(jobs: Client | AsyncClient, other: Client, place: str) -> None:
    """Wait until the VM is idle and the client has finished its cleanup."""
    try:
        until(lambda: not other.list() and not other.resources() and is_idle(jobs), 5)
    except AssertionError:
        pytest.fail(f"{place}: {other.list()}, {other.resources()}, {vars(jobs._state)}")


def begin_and_end(jobs: Client, kind: str) -> None:
    """Begin and end two jobs at once ("many"), or one async job that outlives its owner."""
    if kind == "many":
        jobs.begin_many({"vm": Job.MODIFY, "vm2": Job.MODIFY}, wait=5).end()
    else:
        limits = {"a": 1, "b": 1} if kind == "limits" else None
        with jobs.begin_async("vm", "backup", on_owner_loss="orphan", limits=limits, wait=5):
            pass


@pytest.mark.timeout(600)  # "limits" computes for 35 s on Python 3.15, and shares its core
@pytest.mark.parametrize("kind", ["orphan", "many", "limits"])
def test_interrupted_begin_or_end_leaves_nothing_held(
    kind: str, server: MemoryServer, other: Client
) -> None:
    places = Places()
    with warnings.catch_warnings(), Client(MemoryStore(server), ttl=60.0) as jobs:
        warnings.simplefilter("ignore", ResourceWarning)
        while True:
            with Tracer(places) as tracer, suppress(Interrupted):
                begin_and_end(jobs, kind)
            if not tracer.place:  # every point has been tried
                break
            wait_until_idle(jobs, other, tracer.place)
    assert len(places) > 300


def test_interrupted_waiter_leaves_nothing_queued_or_held(
    server: MemoryServer, other: Client
) -> None:
    places = Places()
    over = threading.Event()

    def note(event: Event) -> None:
        if isinstance(event, Waiting):
            queued.set()

    def release_when_queued(lease: Lease) -> None:
        queued.wait()
        until(lambda: over.is_set() or jobs._state.waiting.receiver not in (HOUSEKEEPING, None))
        lease.end()

    with (
        warnings.catch_warnings(),
        Client(MemoryStore(server), ttl=60.0, hooks=[note]) as jobs,
        ThreadPoolExecutor(1) as pool,
    ):
        warnings.simplefilter("ignore", ResourceWarning)
        while True:
            queued = threading.Event()
            over.clear()
            ending = pool.submit(release_when_queued, other.begin("vm", Job.MODIFY))
            with Tracer(places, SKIPPED + COVERED_ELSEWHERE) as tracer, suppress(Interrupted):
                jobs.begin("vm", Job.MODIFY, wait=20).end()
            over.set()
            queued.set()
            ending.result()
            if not tracer.place:
                break
            wait_until_idle(jobs, other, tracer.place)
    assert len(places) > 300


def test_interrupted_end_ends_the_job_while_the_lease_is_referenced(
    server: MemoryServer, other: Client
) -> None:
    """Only an interruption at the very first point needs a second `end`: the call has not begun."""
    places = Places()
    with Client(MemoryStore(server), ttl=60.0) as jobs:
        while True:
            lease = jobs.begin("vm", Job.MODIFY, wait=5)
            with Tracer(places) as tracer, suppress(Interrupted):
                lease.end()
            if not tracer.place:
                break
            if len(places) == 1:
                lease.end()
            wait_until_idle(jobs, other, tracer.place)
    assert len(places) > 100


def test_interrupted_end_is_recorded_in_the_history(server: MemoryServer, other: Client) -> None:
    """The hooks may miss the end, but do not see it twice."""
    places, points, events = Places(), dict[str, str](), list[Event]()
    with Client(MemoryStore(server), ttl=60.0, history=True, hooks=[events.append]) as jobs:
        while True:
            lease = jobs.begin(f"vm-{len(places)}", Job.MODIFY, wait=5)
            with Tracer(places) as tracer, suppress(Interrupted):
                lease.end()
            if not tracer.place:
                break
            if len(places) == 1:
                lease.end()
            points[lease.vm] = tracer.place
            wait_until_idle(jobs, other, tracer.place)
    outcomes = {
        place: [entry.outcome for entry in other.history(vm).entries]
        for vm, place in points.items()
    }
    assert {place: found for place, found in outcomes.items() if found != ["ended"]} == {}
    ended = [event.vm for event in events if isinstance(event, Ended)]
    assert len(ended) == len(set(ended))
    assert len(places) > 100


def test_interrupted_detach_detaches_the_job_and_does_not_end_it(
    server: MemoryServer, other: Client
) -> None:
    """A detached job stays in the record without an owner, so that another can adopt it."""
    places = Places()
    with Client(MemoryStore(server), ttl=60.0) as jobs:
        while True:
            lease = jobs.begin_async("vm", "migration out", wait=5)
            with Tracer(places) as tracer, suppress(Interrupted):
                lease.detach()
            if len(places) == 1:
                lease.detach()
            until(other.orphans, 5)
            # `left` says why the job has no owner.
            assert other.discard("vm").left == "detached"
            if not tracer.place:
                break
            wait_until_idle(jobs, other, tracer.place)
    assert len(places) > 100


def test_interrupted_adoption_leaves_the_job_adoptable(server: MemoryServer, other: Client) -> None:
    places = Places()
    with warnings.catch_warnings(), Client(MemoryStore(server), ttl=60.0) as jobs:
        warnings.simplefilter("ignore", ResourceWarning)
        while True:
            other.begin_async("vm", "migration out", wait=5).detach()
            with Tracer(places) as tracer, suppress(Interrupted):
                jobs.adopt("vm", "migration out").detach()
            until(lambda: other.orphans() and is_idle(jobs), 5)
            other.discard("vm")
            if not tracer.place:
                break
    assert len(places) > 300


@pytest.mark.parametrize("kind", ["memory", "sqlite"])
def test_interrupted_store_call_does_not_block_other_threads(
    kind: str, server: MemoryServer, tmp_path: Path
) -> None:
    """The interrupted thread must release the store's locks."""
    places = Places()
    folders = tuple(str(PACKAGE / folder) for folder in ("testing", "rules", "protocol", "drivers"))
    modules = tuple(
        str(PACKAGE / file)
        for file in (
            "sync/client.py",
            "sync/lease.py",
            "_clients/base.py",
            "sync/sharded.py",
            "_util/clock.py",
        )
    )
    section = {"sqlite": {"path": str(tmp_path / "jobs.db")}}
    store = MemoryStore(server) if kind == "memory" else open_backend(load(section))
    with warnings.catch_warnings(), Client(store) as jobs, ThreadPoolExecutor(1) as pool:
        warnings.simplefilter("ignore")  # including those about interrupted coroutines
        while True:
            held = pool.submit(jobs.begin, "vm", Job.MODIFY).result(20)
            with (
                Tracer(places, folders + modules) as tracer,
                suppress(Interrupted, JobTimeout),
            ):
                jobs.begin("vm", Job.MODIFY, wait=0.05)  # it receives events meanwhile
            try:
                pool.submit(held.end).result(20)
            except TimeoutError:
                pytest.fail(tracer.place)
            if not tracer.place:
                break
        gc.collect()  # Collect half-created sockets while warnings are still ignored.
    assert len(places) > 50


def test_interrupted_receive_reports_missed_events(
    server: MemoryServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One caller receives the events of the whole client, including other callers' grants."""
    store = MemoryStore(server)
    session = store.open_session(60.0, "me")
    assert list(store.receive(session, 0.0)) == []
    subscription = store.operations.listening._entries[0].subscription
    original_take = subscription.take

    async def take() -> None:
        assert await original_take()
        raise Interrupted

    store.commit("vm", ABSENT, b"x", session, (session,))
    with monkeypatch.context() as patch:
        patch.setattr(subscription, "take", take)
        with pytest.raises(Interrupted):
            store.receive(session, 5.0)
    assert list(store.receive(session, 1.0)) == [Missed()]
    store.close()


def test_handled_exception_is_freed_without_the_garbage_collector(server: MemoryServer) -> None:
    """A reference cycle with a frame would delay the finalizers of leases and local locks."""
    store: Any = MemoryStore(server)

    def read(_: str) -> None:
        raise Interrupted

    gc.disable()
    try:
        with Client(store) as jobs:
            store.read = read
            try:
                jobs.status("vm")
            except Interrupted as error:
                raised = ref(error)
            assert raised() is None
    finally:
        gc.enable()


async def begin_and_end_async(jobs: AsyncClient, kind: str) -> None:
    if kind == "sync":
        lease = await jobs.begin("vm", Job.MODIFY, wait=5)
        await lease.end()
    elif kind == "many":
        leases = await jobs.begin_many({"vm": Job.MODIFY, "vm2": Job.MODIFY}, wait=5)
        await leases.end()
    else:
        async with jobs.begin_async("vm", "backup", on_owner_loss="orphan", wait=5):
            pass


# An interrupted coroutine may raise when it is finalized.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # coroutines that were never awaited
@pytest.mark.parametrize("kind", ["orphan", "many"])
def test_interrupted_asyncio_task_leaves_nothing_held(
    kind: str, server: MemoryServer, other: Client
) -> None:
    async def main() -> int:
        places = Places()
        async with AsyncClient(await AsyncMemoryStore.connect(server), ttl=60.0) as jobs:
            while True:
                tracer = Tracer(places)
                await asyncio.gather(traced(tracer, begin_and_end_async(jobs, kind)))
                if not tracer.place:
                    return len(places)
                await asyncio.to_thread(wait_until_idle, jobs, other, tracer.place)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        assert asyncio.run(main()) > 300


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_interrupted_asyncio_task_does_not_block_an_open_shard() -> None:
    router = PACKAGE / "aio" / "sharded.py"
    skipped = tuple(str(file) for file in PACKAGE.rglob("*.py") if file != router)

    async def main() -> int:
        places = Places()
        async with async_sharded_client(Shards(2).opens_async) as jobs:
            await jobs.list()  # opens both shards
            while True:
                tracer = Tracer(places, skipped)
                await asyncio.gather(traced(tracer, jobs.status("vm")))
                assert not any(lock.locked() for lock in jobs._router._locks), tracer.place
                if not tracer.place:
                    return len(places)

    assert asyncio.run(main()) > 5


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("call", ["end", "detach"])
def test_asyncio_release_continues_after_a_handler_has_raised_a_distjob_error(
    call: str, server: MemoryServer, other: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The type of an exception does not show whether the call itself has raised it."""
    monkeypatch.setitem(globals(), "Interrupted", type("Timeout", (distjob.DistjobError,), {}))
    skipped = tuple(str(file) for file in PACKAGE.rglob("*.py") if file.parent.name != "protocol")

    async def main() -> int:
        places = Places()
        async with AsyncClient(await AsyncMemoryStore.connect(server), ttl=60.0) as jobs:
            while True:
                lease, tracer = await jobs.begin_async("vm", "backup"), Tracer(places, skipped)
                await asyncio.gather(traced(tracer, getattr(lease, call)()))
                if call == "detach":
                    await asyncio.to_thread(until, other.orphans, 5)
                    await asyncio.to_thread(other.discard, "vm")
                await asyncio.to_thread(wait_until_idle, jobs, other, tracer.place)
                if not tracer.place:
                    return len(places)

    assert asyncio.run(main()) > 30


async def traced(tracer: Tracer, steps: Awaitable[None]) -> None:
    """Await ``steps``, tracing only while this task runs."""
    await _Traced(tracer, steps)


class _Traced:
    def __init__(self, tracer: Tracer, steps: Awaitable[None]) -> None:
        self.tracer = tracer
        self.steps = steps.__await__()

    def __await__(self) -> Any:
        call: Callable[[], Any] = partial(self.steps.send, None)
        while True:
            try:
                with nullcontext() if self.tracer.place else self.tracer:
                    future = call()
            except (StopIteration, Interrupted):
                return
            try:
                reply = yield future
                call = partial(self.steps.send, reply)
            except BaseException as error:  # noqa: BLE001  it is thrown into the coroutine
                call = partial(self.steps.throw, error)
