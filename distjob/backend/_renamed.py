"""Helpers for deprecated names. `distjob._compat.names` lists the old names in modules.

They are not in `distjob._compat`, because a program that uses no old name never imports that.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def _warn(old: str, new: str) -> None:
    from distjob._compat import warn_deprecated

    warn_deprecated(old, f"use {new}")


def warn_renamed(owner: object, old: str, new: str) -> None:
    """Warn that the member or keyword ``old`` of ``owner`` is now called ``new``."""
    _warn(f"{type(owner).__name__}.{old}", new)


def old_attribute(old: str, new: str) -> Any:
    """Return a property ``old`` that warns, and reads or sets the attribute ``new``."""

    def read(self: object) -> Any:
        warn_renamed(self, old, new)
        return getattr(self, new)

    def write(self: object, value: object) -> None:
        warn_renamed(self, old, new)
        setattr(self, new, value)

    return property(read, write, doc=f"Deprecated, use ``{new}``.")


def old_method(old: str, method: Callable[..., Any]) -> Any:
    """Return a method ``old`` that warns and calls ``method``, or its override in a subclass."""

    @wraps(method)
    def call(self: object, *args: Any, **kwargs: Any) -> Any:
        warn_renamed(self, old, method.__name__)
        return getattr(self, method.__name__)(*args, **kwargs)

    call.__doc__ = f"Deprecated, use ``{method.__name__}``."
    return call


def old_function(old: str, function: F) -> F:
    """Return a function ``old`` that warns and calls ``function``."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        _warn(old, f"{function.__module__}.{function.__name__}")
        return function(*args, **kwargs)

    return cast("F", call)


def old_keywords(**new_names: str) -> Callable[[F], F]:
    """Return a decorator that accepts each former keyword in ``new_names``, with a warning."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            former = {old: kwargs.pop(old) for old in new_names if old in kwargs}
            for old in former:
                _warn(f"{old}=", f"{new_names[old]}=")
            return function(*args, **kwargs, **{new_names[old]: former[old] for old in former})

        return cast("F", call)

    return decorate


def old_names(module: str) -> Callable[[str], Any]:
    """Return a module ``__getattr__`` for the deprecated names of ``module``."""

    def get_attribute(name: str) -> Any:
        if name.startswith("_") and name != "__all__":  # the import system asks for such names
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        from distjob._compat.names import renamed

        return renamed(module, name)

    return get_attribute
