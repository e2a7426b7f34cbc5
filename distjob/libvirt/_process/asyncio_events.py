"""Make libvirtaio, libvirt's event loop on asyncio, safe for the calls of distjob's threads.

Each libvirt call updates the event loop's timers and watched sockets. libvirtaio does that in the
calling thread, which asyncio forbids: events are then delayed or, in debug mode, lost for good.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


def allow_threads() -> None:
    """If the program uses libvirtaio, make it change its event loop only in the loop's thread."""
    module = sys.modules.get("libvirtaio")
    if module is not None and hasattr(module, "virEventAsyncIOImpl"):  # its import has finished
        _patch(module)


@cache
def _patch(module: ModuleType) -> None:
    update_socket, update_timer = module.Descriptor.update, module.TimeoutCallback.update
    schedule_free = module.virEventAsyncIOImpl.schedule_ff_callback

    @wraps(update_socket)
    def on_socket(descriptor: Any) -> None:
        _in_loop(descriptor.impl.loop, lambda: update_socket(descriptor))

    @wraps(update_timer)
    def on_timer(timer: Any, timeout: int) -> None:
        timer.distjob_timeout = timeout  # an update in the loop's thread can overtake this one
        _in_loop(timer.impl.loop, lambda: update_timer(timer, timer.distjob_timeout))

    @wraps(schedule_free)
    def on_free(impl: Any, *args: object) -> None:
        _in_loop(impl.loop, lambda: schedule_free(impl, *args))

    module.Descriptor.update, module.TimeoutCallback.update = on_socket, on_timer
    module.virEventAsyncIOImpl.schedule_ff_callback = on_free


def _in_loop(loop: AbstractEventLoop, function: Callable[[], None]) -> None:
    current = None
    with suppress(RuntimeError, KeyError):  # the interpreter's exit empties `sys.modules`
        current = sys.modules["asyncio"].get_running_loop()
    if loop is current or not loop.is_running():
        function()
    else:
        loop.call_soon_threadsafe(function)
