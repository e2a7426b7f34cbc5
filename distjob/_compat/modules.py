"""Forwards for modules that have moved. The stub at each old path calls one of these functions."""

from __future__ import annotations

import runpy
from collections.abc import Callable
from importlib import import_module
from typing import Any

from distjob._compat import warn_deprecated


def moved_attribute(old_module: str, target: str, name: str, advice: str = "") -> Any:
    """Warn, and return the attribute ``name`` of the module ``target``."""
    value = getattr(import_module(target), name)
    warn_deprecated(f"{old_module}.{name}", advice or f"use {target}.{name}")
    return value


def forward(old_module: str, target: str, advice: str = "") -> Callable[[str], Any]:
    """Return a module ``__getattr__`` that warns and reads attributes from the module ``target``.

    Importing the stub neither warns nor imports ``target``, which may need an optional library.

    Args:
        old_module: The name of the deprecated module.
        target: The name of the module that has its contents now.
        advice: What to use instead; by default the same name in ``target``.
    """

    def get_attribute(name: str) -> Any:
        if name == "__all__":  # for "import *"
            return [public for public in vars(import_module(target)) if not public.startswith("_")]
        if name.startswith("_"):
            raise AttributeError(f"module {old_module!r} has no attribute {name!r}")
        return moved_attribute(old_module, target, name, advice)

    return get_attribute


def run_module(old_module: str, target: str) -> None:
    """Warn, and run the module ``target`` as ``python -m`` does."""
    warn_deprecated(f"python -m {old_module}", f"use python -m {target}")
    runpy.run_module(target, run_name="__main__", alter_sys=True)
