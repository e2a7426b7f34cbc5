"""Former names of keyword arguments, attributes and functions."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from distjob._compat import warn_deprecated

F = TypeVar("F", bound=Callable[..., Any])


def renamed_keywords(**new_names: str) -> Callable[[F], F]:
    """Return a decorator that accepts each former keyword in ``new_names``, with a warning."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            former = {old: kwargs.pop(old) for old in new_names if old in kwargs}
            for old in former:
                warn_deprecated(f"{old}=", f"use {new_names[old]}=")
            return function(*args, **kwargs, **{new_names[old]: former[old] for old in former})

        return cast("F", call)

    return decorate


def renamed_attribute(old: str, new: str) -> property:
    """Return a property that warns, and reads or sets the attribute ``new``."""

    def read(self: object) -> Any:
        warn_deprecated(f"{type(self).__name__}.{old}", f"use {new}")
        return getattr(self, new)

    def write(self: object, value: Any) -> None:
        warn_deprecated(f"{type(self).__name__}.{old}", f"use {new}")
        setattr(self, new, value)

    return property(read, write)


def renamed_function(old: str, function: F) -> F:
    """Return a function that warns and calls ``function``."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        warn_deprecated(old, f"use {function.__module__}.{function.__name__}")
        return function(*args, **kwargs)

    return cast("F", call)
