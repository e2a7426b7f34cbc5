"""An exception out of a signal's handler, at every place of begin and end: nobody holds the job.

A handler runs between two bytecodes of the main thread, and what it raises (a time limit, Ctrl-C)
comes out of the midst of a line. So a trace function raises at each place of ours where Python
calls handlers, in turn.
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
from distjob.hooks import Event, Waiting
from distjob.protocol.state import HOUSEKEEPING
from distjob.store import ABSENT, Missed
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.wait import until

pytestmark = pytest.mark.long
OURS = Path(distjob.__file__).parent
LET_BE = tuple(str(OURS / folder) for folder in ("testing", "backend"))
"""Of the store, which is any backend's."""
TRIED = tuple(str(OURS / folder) for folder in ("rules", "drivers"))
"""Where one who waits passes the places that others pass."""


class TimeIsUp(Exception):
    """What the handler raises."""


@cache
def calls_handlers(code: CodeType) -> frozenset[int]:
    """The offsets before which Python looks whether a signal has come: behind calls, as a function
    begins, and as a loop begins anew. Not between taking a lock and the block.
    """
    found, before = set[int](), ""
    for step in dis.get_instructions(code):
        if before.startswith("CALL") or before == "RESUME":
            found.add(step.offset)
        if step.opname == "JUMP_BACKWARD":
            found.add(step.argval)
        # Behind an await, or a yield from, it does not look.
        before = "" if step.opname == "RESUME" and (step.arg or 0) & 3 > 1 else step.opname
    return frozenset(found)


class Places:
    """Where it was interrupted already; as many as it is long."""

    def __init__(self) -> None:
        self._left: dict[CodeType, set[int]] = {}
        self._tried = 0

    def __len__(self) -> int:
        return self._tried

    def left(self, code: CodeType) -> set[int]:
        """The offsets in this function at which it was not yet."""
        if code not in self._left:
            self._left[code] = set(calls_handlers(code))
        return self._left[code]

    def take(self, code: CodeType, offset: int) -> None:
        self._left[code].remove(offset)
        self._tried += 1


class Tracer:
    """Raises at the first place of ours, of those that are passed, at which it was not yet."""

    def __init__(self, places: Places, let_be: tuple[str, ...] = LET_BE) -> None:
        self.places = places
        self.let_be = let_be
        self.place = ""

    def __call__(self, frame: FrameType, event: str, _: object) -> Any:
        """A function begins, or goes on."""
        file = frame.f_code.co_filename
        if self.place or not file.startswith(str(OURS)) or file.startswith(self.let_be):
            return None
        if not self.places.left(frame.f_code):
            return None
        caller: FrameType | None = frame
        while caller and caller.f_code.co_name != "__del__":
            caller = caller.f_back
        if caller:  # nothing is raised out of a finalizer
            return None
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self._step

    def _step(self, frame: FrameType, event: str, _: object) -> Any:
        """One of its bytecodes is next."""
        code, offset = frame.f_code, frame.f_lasti
        if event == "opcode" and not self.place and offset in self.places.left(code):
            file = code.co_filename.removeprefix(str(OURS))
            self.place = f"{file}:{frame.f_lineno}, bytecode {offset}"
            self.places.take(code, offset)
            raise TimeIsUp
        return self._step

    def __enter__(self) -> Tracer:
        sys.settrace(self)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(None)


@pytest.fixture
def server() -> MemoryServer:
    return MemoryServer()


@pytest.fixture
def other(server: MemoryServer) -> Iterator[Client]:
    with Client(MemoryStore(server)) as client:
        yield client


def at_rest(jobs: Client | AsyncClient) -> bool:
    """Whether nothing is left of a begin or an end in the client, and somebody listens."""
    state = jobs._state
    left = (
        state.locks.locked_vms(),
        state.waiting.by_vm,
        state.cleanup.in_flight,
        state.cleanup.pending,
        state.coalesced.by_key,
    )
    return not any(left) and state.waiting.receiver is HOUSEKEEPING


def check_rest(jobs: Client | AsyncClient, other: Client, place: str) -> None:
    """The VM is idle at once, or as soon as the background has seen to it."""
    try:
        until(lambda: not other.list() and at_rest(jobs), 5)
    except AssertionError:
        pytest.fail(f"{place}: {other.list()}, {vars(jobs._state)}")


def begin_and_end(jobs: Client, kind: str) -> None:
    if kind == "many":
        jobs.begin_many({"vm": Job.MODIFY, "vm2": Job.MODIFY}, wait=5).end()
    else:
        with jobs.begin_async("vm", "backup", on_owner_loss="orphan", wait=5):
            pass


@pytest.mark.parametrize("kind", ["orphan", "many"])
def test_wherever_it_is_interrupted_nothing_is_held(
    kind: str, server: MemoryServer, other: Client
) -> None:
    places = Places()
    with warnings.catch_warnings(), Client(MemoryStore(server), ttl=60.0) as jobs:
        warnings.simplefilter("ignore", ResourceWarning)
        while True:
            with Tracer(places) as tracer, suppress(TimeIsUp):
                begin_and_end(jobs, kind)
            if not tracer.place:  # everywhere it was
                break
            check_rest(jobs, other, tracer.place)
    assert len(places) > 300


def test_wherever_one_who_waits_is_interrupted_nobody_waits_nor_holds(
    server: MemoryServer, other: Client
) -> None:
    places = Places()
    over = threading.Event()

    def note(event: Event) -> None:
        if isinstance(event, Waiting):
            in_line.set()

    def let_in(lease: Lease) -> None:
        in_line.wait()
        until(lambda: over.is_set() or jobs._state.waiting.receiver not in (HOUSEKEEPING, None))
        lease.end()

    with (
        warnings.catch_warnings(),
        Client(MemoryStore(server), ttl=60.0, hooks=[note]) as jobs,
        ThreadPoolExecutor(1) as pool,
    ):
        warnings.simplefilter("ignore", ResourceWarning)
        while True:
            in_line = threading.Event()
            over.clear()
            ending = pool.submit(let_in, other.begin("vm", Job.MODIFY))
            with Tracer(places, LET_BE + TRIED) as tracer, suppress(TimeIsUp):
                jobs.begin("vm", Job.MODIFY, wait=20).end()
            over.set()
            in_line.set()
            ending.result()
            if not tracer.place:
                break
            check_rest(jobs, other, tracer.place)
    assert len(places) > 300


def test_an_end_that_is_interrupted_ends_the_job_though_its_lease_is_kept(
    server: MemoryServer, other: Client
) -> None:
    """But for its very first bytecode: there it was not called yet."""
    places = Places()
    with Client(MemoryStore(server), ttl=60.0) as jobs:
        while True:
            lease = jobs.begin("vm", Job.MODIFY, wait=5)
            with Tracer(places) as tracer, suppress(TimeIsUp):
                lease.end()
            if not tracer.place:
                break
            if len(places) == 1:
                lease.end()
            check_rest(jobs, other, tracer.place)
    assert len(places) > 100


def test_a_detaching_that_is_interrupted_leaves_the_job_and_does_not_end_it(
    server: MemoryServer, other: Client
) -> None:
    """A detached job keeps its mask, so that its next owner can go on with it."""
    places = Places()
    with Client(MemoryStore(server), ttl=60.0) as jobs:
        while True:
            lease = jobs.begin_async("vm", "migration out", wait=5)
            with Tracer(places) as tracer, suppress(TimeIsUp):
                lease.detach()
            if len(places) == 1:
                lease.detach()
            until(other.orphans, 5)
            assert other.discard("vm").left == "detached"
            if not tracer.place:
                break
            check_rest(jobs, other, tracer.place)
    assert len(places) > 100


def test_an_adoption_that_is_interrupted_leaves_the_job_as_it_was(
    server: MemoryServer, other: Client
) -> None:
    places = Places()
    with warnings.catch_warnings(), Client(MemoryStore(server), ttl=60.0) as jobs:
        warnings.simplefilter("ignore", ResourceWarning)
        while True:
            other.begin_async("vm", "migration out", wait=5).detach()
            with Tracer(places) as tracer, suppress(TimeIsUp):
                jobs.adopt("vm", "migration out").detach()
            until(lambda: other.orphans() and at_rest(jobs), 5)
            other.discard("vm")
            if not tracer.place:
                break
    assert len(places) > 300


@pytest.mark.parametrize("kind", ["memory", "sqlite"])
def test_wherever_a_store_is_interrupted_others_go_on(
    kind: str, server: MemoryServer, tmp_path: Path
) -> None:
    """Whoever is broken off in a store leaves its locks: another thread begins and ends."""
    places = Places()
    protocol = tuple(str(OURS / folder) for folder in ("testing", "rules", "protocol", "drivers"))
    shells = tuple(
        str(OURS / file) for file in ("client.py", "lease.py", "_base.py", "sharded.py", "clock.py")
    )
    section = {"sqlite": {"path": str(tmp_path / "jobs.db")}}
    store = MemoryStore(server) if kind == "memory" else open_backend(load(section))
    with warnings.catch_warnings(), Client(store) as jobs, ThreadPoolExecutor(1) as pool:
        warnings.simplefilter("ignore")  # of coroutines that were broken off, too
        while True:
            held = pool.submit(jobs.begin, "vm", Job.MODIFY).result(20)
            with Tracer(places, protocol + shells) as tracer, suppress(TimeIsUp, JobTimeout):
                jobs.begin("vm", Job.MODIFY, wait=0.05)  # it listens meanwhile
            try:
                pool.submit(held.end).result(5)
            except TimeoutError:
                pytest.fail(tracer.place)
            if not tracer.place:
                break
        gc.collect()  # a socket that was broken off as it was made, while warnings are ignored
    assert len(places) > 50


def test_what_had_come_for_others_as_one_was_interrupted_is_missed(
    server: MemoryServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever receives does it for all of the client: that one of them was let in, too."""
    store = MemoryStore(server)
    me = store.open_session(60.0, "me")
    assert list(store.receive(me, 0.0)) == []
    feed = store.verbs.listening._subscriptions[0].feed
    honest = feed.take

    async def take() -> None:
        assert await honest()
        raise TimeIsUp

    store.commit("vm", ABSENT, b"x", me, (me,))
    with monkeypatch.context() as patch:
        patch.setattr(feed, "take", take)
        with pytest.raises(TimeIsUp):
            store.receive(me, 5.0)
    assert list(store.receive(me, 1.0)) == [Missed()]
    store.close()


def test_what_was_raised_is_garbage_once_it_was_handled(server: MemoryServer) -> None:
    """In a circle with a frame it would keep leases, and turns, from being so."""
    store: Any = MemoryStore(server)

    def read(_: str) -> None:
        raise TimeIsUp

    gc.disable()
    try:
        with Client(store) as jobs:
            store.read = read
            try:
                jobs.status("vm")
            except TimeIsUp as error:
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


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # of coroutines
@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # broken off before they were awaited
@pytest.mark.parametrize("kind", ["orphan", "many"])
def test_wherever_a_task_is_interrupted_nothing_is_held(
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
                await asyncio.to_thread(check_rest, jobs, other, tracer.place)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        assert asyncio.run(main()) > 300


async def traced(tracer: Tracer, steps: Awaitable[None]) -> None:
    """Trace this task, while it is it that runs."""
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
                    waits = call()
            except (StopIteration, TimeIsUp):
                return
            try:
                reply = yield waits
                call = partial(self.steps.send, reply)
            except BaseException as error:  # noqa: BLE001  passed on
                call = partial(self.steps.throw, error)
