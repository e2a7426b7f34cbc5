"""Logic that the blocking and asyncio wrappers share is written once, as generators of steps.

A generator yields a `Libvirt` call, or the result of a method of the client or of a lease. On
asyncio, the first runs in a thread and the second is awaited. The generator receives the result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import Any, TypeAlias, TypeVar

T = TypeVar("T")
Steps: TypeAlias = Generator[Any, Any, T]


class Libvirt(partial[Any]):
    """A function that calls libvirt and may block, with its arguments."""


def run(steps: Steps[T]) -> T:
    """Run ``steps`` with a blocking client, and return their result."""
    resume: Callable[[Any], Any] = steps.send
    value: Any = None
    while True:
        try:
            step = resume(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        try:
            resume, value = steps.send, step() if isinstance(step, Libvirt) else step
        except BaseException as error:  # noqa: BLE001  raised in the generator
            resume, value = steps.throw, error


async def run_async(steps: Steps[T], in_thread: Callable[[Libvirt], Awaitable[Any]]) -> T:
    """Run ``steps`` with an asyncio client, and return their result."""
    resume: Callable[[Any], Any] = steps.send
    value: Any = None
    while True:
        try:
            step = resume(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        try:
            awaitable = in_thread(step) if isinstance(step, Libvirt) else step
            resume, value = steps.send, await awaitable
        except BaseException as error:  # noqa: BLE001  raised in the generator
            resume, value = steps.throw, error
