"""Long jobs and migrations for a domain of libvirt's test driver, which has neither."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

import distjob
from distjob.placement.host import Host
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.libvirt import LibvirtEnv
from support.wait import until
from support.wrappers import Controller

TIMEOUT = 30
TARGET_URI = "test:///target"
RUNNING, STRANDED, STOPPED, MIGRATED, SAVED = [1, 1], [3, 2], [5, 2], [5, 4], [5, 5]
"""The results of ``virDomain.state``. A stranded guest is paused by a migration."""
GONE = None
_OPERATIONS = {
    "coreDump": "DUMP",
    "managedSave": "SAVE",
    "backupBegin": "BACKUP",
    "create": "START",
    "migrateToURI": "MIGRATION_OUT",
    "migrate3": "MIGRATION_OUT",
}


class Stop(BaseException):
    """Like SystemExit, which would also stop the event loop of `Controller`."""


class Guest:
    """Replaces the methods of a ``virDomain`` that begin, report and abort long jobs.

    ``calls`` lists the long calls and the aborts. Each long call runs ``in_call``. ``working`` is
    the name of the call whose job libvirt runs, if any.
    """

    def __init__(self, libvirt: Any, raw: Any) -> None:
        self.libvirt, self.raw, self.conn = libvirt, raw, raw.connect()
        self.state: list[int] | None = RUNNING
        self.calls: list[str] = []
        self.working = ""
        self.completed: dict[str, int] = {}
        self.is_in_call = False
        self.connected = self.succeeds = True
        self.in_call: Callable[[], object] = lambda: None
        self._ended = threading.Event()
        for name in _OPERATIONS:
            setattr(raw, name, lambda target=None, name=name: self._call(name))
        raw.state = lambda: self._answer(self.state)
        raw.jobInfo = lambda: self._answer([2 if self.working else 0])
        raw.isActive = self._is_active
        raw.hasManagedSaveImage = lambda: self.state == SAVED
        raw.jobStats, raw.abortJob = self._stats, self._abort
        self.conn.isAlive = lambda: self.connected
        self.conn.lookupByUUIDString = lambda _: self._answer(raw)

    def fail(self, code: str = "OPERATION_FAILED") -> None:
        """Raise the libvirt error ``VIR_ERR_<code>``."""
        error = self.libvirt.libvirtError(code)
        error.err = (getattr(self.libvirt, f"VIR_ERR_{code}"), 0, code)
        raise error

    def work(self) -> None:
        """Block a long call until `finish` or an abort. Use this as ``in_call``."""
        self._ended.clear()
        self.is_in_call, self.working = True, self.calls[-1]
        ended, self.is_in_call = self._ended.wait(TIMEOUT), False
        assert ended
        if self.calls[-1] == "abortJob":
            self.fail("OPERATION_ABORTED")

    def finish(self, state: list[int] | None = RUNNING) -> None:
        """End libvirt's job."""
        if name := _OPERATIONS.get(self.working):
            self.completed = {
                "type": 3 if self.succeeds else 4,
                "operation": getattr(self.libvirt, f"VIR_DOMAIN_JOB_OPERATION_{name}"),
                "success": self.succeeds,
                "time_elapsed": self.completed.get("time_elapsed", 0) + 1,
            }
        self.state, self.working = state, ""
        self._ended.set()

    def when_polled(self, action: Callable[[], object], method: str = "jobStats") -> None:
        """Call ``action`` once, when ``method`` is called repeatedly during a job."""
        original, count = getattr(self.raw, method), itertools.count(1)

        def poll(*args: Any) -> Any:
            if self.working and next(count) == 5:
                action()
            return original(*args)

        setattr(self.raw, method, poll)

    def _answer(self, result: Any) -> Any:
        if not self.connected:
            self.fail("INTERNAL_ERROR")
        if self.state is GONE:
            self.fail("NO_DOMAIN")
        return result

    def _is_active(self) -> bool:
        runs = self.working or self._answer(self.state)[0] != STOPPED[0]
        return bool(runs and type(self.raw).isActive(self.raw))

    def _call(self, name: str) -> int:
        if self.state is GONE:
            self.fail("NO_DOMAIN")
        self.calls.append(name)
        self.in_call()
        if name == "backupBegin":
            self.working = name
        return 0

    def _stats(self, flags: int = 0) -> Any:
        if flags:
            stats = self.completed
            if not flags & self.libvirt.VIR_DOMAIN_JOB_STATS_KEEP_COMPLETED:
                self.completed = {}
            return self._answer({"type": 0} | stats)
        if not (working := self.working):
            return self._answer({"type": 0})
        operation = getattr(self.libvirt, f"VIR_DOMAIN_JOB_OPERATION_{_OPERATIONS[working]}")
        return self._answer({"type": 2, "operation": operation, "data_processed": 7})

    def _abort(self) -> None:
        if not self._answer(self.working):
            self.fail("OPERATION_INVALID")
        self.calls.append("abortJob")
        self.finish()


def job_state(env: LibvirtEnv) -> str:
    """Return whether the VM's async job is "held", "detached", "orphaned" or "ended"."""
    job = env.jobs.status(env.vm).long
    return "ended" if job is None else str(job.left or "held")


def evict(env: LibvirtEnv, lease: Any) -> None:
    """Evict one job, and wait until its owner knows."""
    env.jobs.evict(env.vm, [lease.ticket])
    until(lambda: lease.lost)


def place(env: LibvirtEnv, hosts: str) -> None:
    """Give a claim on the VM to exactly these hosts, whose names are single letters."""
    for name in env.jobs.placement(env.vm).hosts:
        Host(env.jobs, name).release(env.vm)
    for name in hosts:
        Host(env.jobs, name).confirm(env.vm, "test")


def crash_in_call(
    env: LibvirtEnv, guest: Guest, kind: str, call: str, *args: Any, **options: Any
) -> None:
    """Leave the orphan of a controller that dies during a long call in a block.

    Unless ``options`` say otherwise, the block has ``on_error="end"``, so that a reconciliation may
    end its orphan.
    """
    jobs = distjob.Client(MemoryStore(env.server))
    dom, guest.in_call = type(env.domains)(jobs).domain(guest.raw), lambda: crash(jobs)
    with pytest.raises(distjob.DistjobError), dom.job(kind, **{"on_error": "end"} | options):
        getattr(dom, call)(*args)
    guest.calls, guest.in_call = [], lambda: None


@contextmanager
def owning(env: LibvirtEnv, me: Controller, dom: Any, how: str, kind: str) -> Iterator[Any]:
    """Open the block of an async job. Yield its `Held`.

    ``how`` is "block", "release" (a block with that policy), "adopt", "lease" (a block under an
    adopted lease) or "call" (no block). An adopted job has ``on_error="end"``, so that only
    libvirt's work and interruptions keep it.
    """
    if how in ("adopt", "lease") and job_state(env) == "ended":
        env.jobs.begin_async(env.vm, kind, on_owner_loss="orphan").detach()
    if how == "call":
        yield None
    elif how == "lease":
        adoption = me.jobs.adopt(env.vm, kind, on_error="end")
        with me.block(adoption) as lease, me.block(dom.job(lease)) as held:
            yield held
    elif how == "adopt":
        with me.block(dom.adopt(kind, on_error="end")) as held:
            yield held
    else:
        policy = "release" if how == "release" else "orphan"
        with me.block(dom.job(kind, on_owner_loss=policy)) as held:
            yield held


def interrupt(me: Controller, guest: Guest, call: Callable[[], Any], at: str = "jobStats") -> None:
    """Make a call, and interrupt or cancel it while it polls libvirt's job. Raises `Stop`."""

    def stop() -> None:
        raise Stop

    async def cancelled() -> None:
        task = asyncio.ensure_future(call())
        guest.when_polled(lambda: task.get_loop().call_soon_threadsafe(task.cancel), at)
        with suppress(asyncio.CancelledError):
            await task
        if task.cancelled():
            raise Stop

    if isinstance(me.jobs, distjob.Client):
        guest.when_polled(stop, at)
        call()
    else:
        me.do(cancelled())
