"""Carry out a generated handler on the memory store, with events at numbered points."""

from __future__ import annotations

import asyncio
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from distjob import JobFailed, worker
from distjob.backend.runtime import run_sync
from support.generated.handlers import Step, run_block
from support.workers import TIMEOUT, Worker, do, module_for, nothing, step

ATTEMPTS = 3
POLL_INTERVAL = 0.005
DEPLOYS = {"deploy a step": Step("new", "succeeds"), "deploy a check": Step("new", "fails")}
"""The step that each kind of deploy adds at the top of the handler."""
INTERRUPTIONS = ("stop", "kill", "lose the lease", "error", *DEPLOYS)


class Job:
    """One accepted job, and what its steps have done."""

    def __init__(self, jobs, settings, api, kind, statements, events):
        self.jobs, self.settings, self.api, self.vm = jobs, settings, api, uuid.uuid4().hex
        self.kind, self.statements, self.events = kind, statements, events
        self.ticket = worker.accept(jobs, self.vm, kind, name=self.vm)
        self.points, self.log = 0, []
        self.started, self.errors = [], {}
        """The names of the steps in the order of their calls, and the last error of each."""
        self.added = []
        self.is_aborted = self.is_repaired = self.was_killed_last = False
        self.has_skipped_work = self.is_work_repaired = False
        self.worker_request = None

    def finish(self):
        """Run workers until the job has ended or is given up, and return its outcome."""
        handlers = {self.vm: lambda lease: Attempt(self, lease).run(), "part": nothing}
        deadline = time.monotonic() + TIMEOUT
        while self._needs_worker():
            self.worker_request = None
            with Worker(self.api, self.settings, handlers, attempts=ATTEMPTS) as running:
                while self._needs_worker() and not self.worker_request:
                    assert time.monotonic() < deadline, f"the job does not end: {self.log}"
                    time.sleep(POLL_INTERVAL)
                if self.worker_request == "kill":
                    running.kill()
        outcome = worker.outcome(self.jobs, self.vm, self.ticket)
        self.log.append(f"{outcome.state}: {outcome.reason}")
        return outcome

    def _needs_worker(self):
        job = self.jobs.status(self.vm).long
        return job is not None and not (job.accepted.given_up and job.left)


class Attempt:
    """The runtime of a handler in a worker."""

    def __init__(self, job, lease):
        self._job, self._lease = job, lease
        self._sleep = asyncio.sleep if job.api == "asyncio" else time.sleep
        self._is_interrupted, self._timeout = False, None

    async def run(self):
        self._job.log.append("attempt")
        try:
            await run_block([*self._job.added, *self._job.statements], self)
        finally:
            await self._point()

    def timeout(self):
        self._timeout = asyncio.timeout(None)
        return self._timeout

    async def is_aborted(self, waits):
        await self._point()
        return await do(self._lease.wait_abort(0)) if waits else self._lease.abort_requested

    def finds_effect_of(self, one, *, is_lasting):
        job = self._job
        if job.is_repaired or one.name not in (job.started if is_lasting else job.started[-1:]):
            return False
        job.has_skipped_work = True
        job.log.append(f"finds {one.name}")
        return True

    async def step(self, one):
        call = partial(step, self._lease, one.name, self._work, one, cleanup=one.is_marked)

        async def call_later():
            await call()

        await self._point()
        if self._job.api == "asyncio" and one.caller == "shield":
            await asyncio.shield(call())
        elif self._job.api == "asyncio" and one.caller == "task":
            await asyncio.create_task(call_later())
        elif one.caller == "task" and one.behaviour != "delegates":
            with ThreadPoolExecutor(1) as pool:
                pool.submit(run_sync, call_later()).result()
        else:
            await call()

    async def _work(self, one):
        job = self._job
        is_first = one.name not in job.started
        job.started.append(one.name)
        job.log.append(one.name)
        job.errors[one.name] = InterruptedError  # which no plain run accepts
        try:
            await self._point(is_in_step=True)
            is_up_again = job.is_work_repaired and one.behaviour == "is down"
            if not (is_up_again or (one.is_cleanup and job.is_repaired)):
                await self._behave(one, is_first=is_first)
        except (JobFailed, ConnectionError) as error:
            job.errors[one.name] = type(error)
            raise
        job.errors[one.name] = None

    async def _behave(self, one, *, is_first):
        lease, behaviour = self._lease, one.behaviour
        if behaviour == "fails" or (behaviour == "polls" and lease.abort_requested):
            raise JobFailed(one.name)
        if behaviour == "is down" or (behaviour == "is down once" and is_first):
            raise ConnectionError(one.name)
        if behaviour == "delegates":
            vms = {f"{lease.vm}-part": None}
            await do(module_for(lease).delegate(lease, "backup", vms, name="part"))
        if behaviour == "hangs":
            self._job.errors[one.name] = TimeoutError
            self._timeout.reschedule(0)
            await asyncio.Event().wait()

    async def _point(self, *, is_in_step=False):
        job = self._job
        if self._is_interrupted or job.is_repaired:
            return
        job.points += 1
        for event in job.events.get(job.points, ()):
            job.log.append(f"<{event}>")
            if event == "abort":
                await self._abort()
            elif event != "error":
                await self._interrupt(event)
            elif is_in_step:
                raise ConnectionError("once")

    async def _abort(self):
        self._job.is_aborted = True
        await do(self._lease._parent.abort(self._lease.vm))
        while self._lease._held.abort is None:  # the public attribute would count as a check
            await do(self._sleep(POLL_INTERVAL))

    async def _interrupt(self, event):
        job, lease = self._job, self._lease
        self._is_interrupted = True
        if event == "lose the lease":
            lease._runner.state.holdings.set_hold_limit(lease._held, 0.0)
        else:
            if event in DEPLOYS and not job.added:
                job.added = [DEPLOYS[event]]
            job.was_killed_last = event == "kill" and lease.accepted.attempts == ATTEMPTS
            job.worker_request = event
        while True:
            await do(self._sleep(POLL_INTERVAL))
            await do(lease.check())
