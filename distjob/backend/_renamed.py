"""Deprecated aliases for the members of classes. `distjob._compat.toolkit` has the other old names.

They are not in `distjob._compat`, because a program that uses no old name never imports that.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any


def warn_renamed(owner: object, old: str, new: str) -> None:
    """Warn that the member or keyword ``old`` of ``owner`` is now called ``new``."""
    from distjob._compat import warn_deprecated

    warn_deprecated(f"{type(owner).__name__}.{old}", f"use {new}")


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


def old_names(module: str) -> Callable[[str], Any]:
    """Return a module ``__getattr__`` for the deprecated names of ``module``."""

    def get_attribute(name: str) -> Any:
        if name == "__all__":  # for "import *"
            from distjob._compat.toolkit import all_names

            return all_names(module)
        if name.startswith("_"):  # the import system asks for such names
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        from distjob._compat.toolkit import renamed

        return renamed(module, name)

    return get_attribute
