"""Track the open ``dom.job(...)`` blocks of each thread and task.

A task, or a thread with a copied context, inherits the blocks that were open when it started, and
can outlive them. A call runs entirely under a block's jobs, or not at all: it registers with the
block and then reads ``ended``, while the block's exit sets ``ended`` and then waits for the
registered calls.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from contextvars import ContextVar
from types import MappingProxyType

from distjob.errors import DistjobError, NotOwner
from distjob.libvirt._calls.plan import Held
from distjob.libvirt._calls.proxy import DomainSettings
from distjob.libvirt._process.runtime import Event, Runtime

_NOTHING_HELD = Held()
_RECHECK_INTERVAL = 1.0
"""Seconds after which a block that waits for calls checks them and its lease again."""


class _Block:
    """One block, and the threads or tasks that are in a call under its jobs."""

    def __init__(self, settings: DomainSettings, held: Held) -> None:
        self.settings = settings
        self.held = held
        self.ended = False
        self.callers: set[object] = set()
        self.wakeup: Event | None = None

    def leave(self, caller: object, *, wake: bool) -> None:
        self.callers.discard(caller)
        if wake and self.wakeup is not None:
            self.wakeup.set()

    async def end(self, runtime: Runtime, abort: Callable[[], object]) -> None:
        """Accept no more calls, and wait for those in progress while the jobs are held.

        An interruption calls ``abort``, and is raised after the wait.
        """
        self.ended = True
        self.callers.discard(runtime.caller())  # Ctrl-C can leave it behind
        if not self.callers:
            return
        self.wakeup = wakeup = runtime.create_event()

        async def is_done() -> bool:
            try:
                self.held.check()
            except DistjobError:
                return True
            return not self.callers

        async def wait() -> None:
            if self.callers:
                await runtime.wait(wakeup, _RECHECK_INTERVAL)
                wakeup.clear()

        await runtime.repeat_until(is_done, wait, abort)


_BLOCKS: ContextVar[Mapping[tuple[object, str], tuple[_Block, ...]]] = ContextVar(
    "distjob.libvirt", default=MappingProxyType({})
)
"""The blocks of the current thread or task by (client, VM), the outermost first."""


def _enclosing(settings: DomainSettings, vm: str) -> tuple[_Block, ...]:
    """Return the caller's blocks on ``vm``, up to the innermost one that has not ended."""
    blocks = _BLOCKS.get().get((settings.jobs, vm), ())
    while blocks and blocks[-1].ended:
        blocks = blocks[:-1]
    return blocks


def held_now(settings: DomainSettings, vm: str) -> Held:
    """Return the jobs that the blocks of the current thread or task hold on ``vm``."""
    blocks = _enclosing(settings, vm)
    return blocks[-1].held if blocks else _NOTHING_HELD


def all_open(vm: str) -> Iterator[tuple[DomainSettings, Held]]:
    """Yield the settings and jobs of the caller's innermost open block on ``vm``, by client."""
    for (_, name), blocks in _BLOCKS.get().items():
        if name == vm and (still_open := _enclosing(blocks[0].settings, vm)):
            yield still_open[-1].settings, still_open[-1].held


@contextmanager
def calling(settings: DomainSettings, vm: str, foreign: Runtime | None = None) -> Iterator[Held]:
    """Yield the jobs of the caller's blocks, and keep those blocks from ending their jobs.

    ``foreign`` is the caller's runtime if the blocks have another, whose events it must not set.
    Raises NotOwner if the caller's block relies on the jobs of a block that has ended.
    """
    caller, inherited = (foreign or settings.runtime).caller(), _enclosing(settings, vm)
    try:
        for block in inherited:
            block.callers.add(caller)
        blocks = _enclosing(settings, vm)
        for block in inherited[len(blocks) :]:  # it has just ended, and must not wait for the call
            block.leave(caller, wake=foreign is None)
        if any(block.ended for block in blocks[:-1]):
            raise NotOwner(
                f"VM {vm!r}: this block was opened inside a block of another task or thread, which"
                " has ended with its job. Leave this block, and open a new one"
            )
        yield blocks[-1].held if blocks else _NOTHING_HELD
    finally:
        for block in inherited:
            block.leave(caller, wake=foreign is None)


@asynccontextmanager
async def entered(
    settings: DomainSettings,
    vm: str,
    hold: Callable[[Held], AbstractAsyncContextManager[Held]],
    abort: Callable[..., object],
) -> AsyncIterator[Held]:
    """Open a block. ``hold`` gets the jobs that are already held, and adds those of the block.

    ``abort`` gets the body's exception before the exit waits for calls, which may take hours.

    Blocks on different VMs need not end in reverse order. So only this VM's entry is restored on
    exit, and not the whole context variable.
    """
    key, outer = (settings.jobs, vm), _enclosing(settings, vm)
    async with hold(outer[-1].held if outer else _NOTHING_HELD) as held:
        block = _Block(settings, held)
        _BLOCKS.set({**_BLOCKS.get(), key: (*outer, block)})
        try:
            yield held
        except BaseException as error:
            abort(error)
            raise
        finally:
            others = {name: blocks for name, blocks in _BLOCKS.get().items() if name != key}
            _BLOCKS.set(others | ({key: outer} if outer else {}))
            await block.end(settings.runtime, abort)
