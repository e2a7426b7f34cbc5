"""Run a worker of either API in a background thread, with handlers that are written once.

A handler is a coroutine function that passes each result through `do`. On a blocking worker, it
then never suspends.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import distjob
from distjob import worker
from distjob.backend.runtime import run_sync
from distjob.store import Committed
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from distjob.worker import aio
from distjob.worker.attempt import result_of as do
from distjob.worker.retry import retry as retry_operation
from support.wait import until

__all__ = ["APIS", "InterruptedStore", "Worker", "do", "module_for"]

APIS = ("blocking", "asyncio")
TIMEOUT = 60


def module_for(job):
    """Return the module whose functions take this lease."""
    return worker if isinstance(job, distjob.AsyncJobLease) else aio


def step(job, name, function, *args, **options):
    """Run a step whose function may be a coroutine function, in the API of ``job``."""
    if module_for(job) is aio:
        return aio.step(job, name, function, *args, **options)
    return do(worker.step(job, name, lambda: run_sync(do(function(*args))), **options))


def in_thread(job, function, *args):
    """Call a function that blocks, in the API of ``job``."""
    return asyncio.to_thread(function, *args) if module_for(job) is aio else do(function(*args))


def is_stopping(job):
    """Return whether the worker of a handler's job has seen the request to stop."""
    return job._attempt.stop.is_requested()


class InterruptedStore(MemoryStore):
    """Raises KeyboardInterrupt after it has applied this many commits of the main thread."""

    def __init__(self, server, commits):
        super().__init__(server)
        self.commits = commits

    def commit(self, *args):
        reply = super().commit(*args)
        if isinstance(reply, Committed) and threading.current_thread() is threading.main_thread():
            self.commits -= 1
            if self.commits == 0:
                raise KeyboardInterrupt
        return reply


class Worker:
    """A running worker with its own client. Leaving the block stops it, and raises its error."""

    def __init__(self, api, settings, handlers, *, hooks=(), **options):
        self._hooks = hooks
        self._ready, self._stop = threading.Event(), threading.Event()
        self._loop = None
        self._pool = ThreadPoolExecutor(1)
        main = self._blocking if api != "asyncio" else lambda *a: asyncio.run(self._asyncio(*a))
        self.result = self._pool.submit(main, settings, handlers, options)
        self.result.add_done_callback(lambda _: self._ready.set())
        assert self._ready.wait(TIMEOUT)

    def _blocking(self, settings, handlers, options):
        def call(handler, job):
            return run_sync(handler(job))

        with distjob.connect(settings, hooks=self._hooks) as self.jobs:
            self._ready.set()
            handlers = {kind: partial(call, handler) for kind, handler in handlers.items()}
            worker.run(self.jobs, handlers, stop=self._stop, **options)

    async def _asyncio(self, settings, handlers, options):
        async with distjob.aio.connect(settings, hooks=self._hooks) as self.jobs:
            self._loop = asyncio.get_running_loop()
            self._task = asyncio.create_task(aio.run(self.jobs, handlers, **options))
            self._ready.set()
            await asyncio.wait([self._task])
            if not self._task.cancelled():
                self._task.result()

    def stop(self):
        """Stop the worker, and wait until its client is closed."""
        self._stop.set()
        if self._loop is not None and not self.result.done():
            self._loop.call_soon_threadsafe(self._task.cancel)
        self._pool.shutdown()
        self.result.result()

    def kill(self):
        """End the worker as `kill -9` and the TTL would."""
        if self._loop is None:
            crash(self.jobs)
        else:
            self._loop.call_soon_threadsafe(crash, self.jobs)
        assert isinstance(self.result.exception(TIMEOUT), distjob.ClientClosed)
        self._pool.shutdown()
        self.stop = lambda: None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()


def ending(jobs, vm, ticket):
    """Wait for a job's end, and return its state, error and reason."""
    found = worker.outcome(jobs, vm, ticket, wait=TIMEOUT)
    return found.state, found.error, found.reason


def retry(jobs, vm):
    """Do what ``distjob retry`` does, once the worker has left the job."""
    until(lambda: jobs.status(vm).long.left)
    shard = jobs._router.route(vm)
    shard.runner.run(retry_operation(shard.state, vm))


def running(jobs):
    """Return the VMs whose handlers are in `until_aborted`."""
    return [vm.vm for vm in jobs.list() if vm.long and vm.long.alive and vm.long.phase == "copy"]


def finish(jobs, vm):
    """Let the `until_aborted` of a VM succeed."""
    until(lambda: vm in running(jobs))
    jobs.abort(vm, reason="finish")
    until(lambda: jobs.status(vm).idle)


async def nothing(_job):
    pass


async def until_aborted(job):
    """Work until the job is aborted. The reason "finish" makes it succeed."""
    await do(job.set_phase("copy"))
    if (await do(job.wait_abort())).reason != "finish":
        raise distjob.JobFailed("stopped")
