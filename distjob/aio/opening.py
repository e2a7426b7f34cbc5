"""`Opening`, the result of ``begin`` and ``connect``, and two decorators for the asyncio API."""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

_USAGE = "use '{name} = await {call}(...)' or 'async with {call}(...) as {name}:'"
_BLOCKING_ONLY = re.compile(r"^( +)(?:cancel|stop|JobCancelled): .*\n(?:\1 .*\n)*", re.MULTILINE)
"""The entries of a docstring for the events by which a thread is interrupted."""
_EXAMPLE = re.compile(r"\n+ *Example:\n.*", re.DOTALL)
"""The last section of a docstring. Its code is for the blocking client."""
P = ParamSpec("P")
C = TypeVar("C", bound=AbstractAsyncContextManager[Any])
F = TypeVar("F", bound=Callable[..., Any])


class Opening(Coroutine[Any, Any, C], Generic[C]):
    """A coroutine that is also an async context manager for its result.

    ``connect`` and the ``begin`` methods return one, so all of these forms work::

        lease = await jobs.begin("vm-42", Job.MODIFY)
        async with jobs.begin("vm-42", Job.MODIFY) as lease: ...
        task = asyncio.create_task(jobs.begin("vm-42", Job.MODIFY))
    """

    __slots__ = ("_coroutine", "_result")

    def __init__(self, steps: Coroutine[Any, Any, C]) -> None:
        self._coroutine = steps
        self._result: C | None = None

    if not TYPE_CHECKING:  # hidden so that type checkers report these mistakes themselves

        def __getattr__(self, name: str) -> Any:
            """Explain the missing ``await`` when an attribute of the result is accessed."""
            raise AttributeError(
                f"cannot access {name!r} because the call was not awaited; {self._usage()}"
            )

        def __enter__(self) -> Any:
            self.close()
            raise TypeError(f"a plain 'with' cannot await this call; {self._usage()}")

        def __exit__(self, *error: object) -> None:
            """Do nothing. Python only calls `__enter__` if this method exists."""

    def _usage(self) -> str:
        method = getattr(self._coroutine, "__name__", "begin")
        if method == "connect":
            return _USAGE.format(name="jobs", call="distjob.aio.connect")
        return _USAGE.format(
            name="lease", call="jobs.acquire" if method == "acquire" else "jobs.begin"
        )

    def send(self, value: Any) -> Any:
        """Resume the wrapped coroutine."""
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception in the wrapped coroutine."""
        return self._coroutine.throw(*error)

    def close(self) -> None:
        """Close the wrapped coroutine. This does not close or end its result."""
        self._coroutine.close()

    def __await__(self) -> Generator[Any, Any, C]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> C:
        self._result = result = await self._coroutine
        await result.__aenter__()
        return result

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        if self._result is None:
            raise AssertionError("__aexit__ was called without __aenter__")
        return await self._result.__aexit__(kind, error, trace)


def returns_opening(method: Callable[P, Coroutine[Any, Any, C]]) -> Callable[P, Opening[C]]:
    """Decorate a coroutine function so that it returns an `Opening`."""

    @wraps(method)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> Opening[C]:
        return Opening(method(*args, **kwargs))

    return wrapper


def copy_doc(blocking: Callable[..., Any]) -> Callable[[F], F]:
    """Decorate an asyncio method so that it gets the docstring of its blocking counterpart.

    The copy omits the arguments ``cancel`` and ``stop``, because a task is cancelled directly.
    It also omits the example, which has no ``await``.
    The method should repeat the first paragraph in its source, for editors that do not run code.
    """

    def decorate(method: F) -> F:
        if blocking.__doc__:  # python -OO removes docstrings
            method.__doc__ = _BLOCKING_ONLY.sub("", _EXAMPLE.sub("", blocking.__doc__))
        return method

    return decorate
