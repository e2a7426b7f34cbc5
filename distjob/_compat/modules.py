"""Forwards for modules that have moved. The stub at each old path calls one of these functions."""

from __future__ import annotations

import runpy
from collections.abc import Callable
from importlib import import_module
from typing import Any

from distjob._compat import warn_deprecated


def moved_attribute(old_module: str, new_module: str, name: str) -> Any:
    """Warn, and return the attribute ``name`` of ``new_module``."""
    value = getattr(import_module(new_module), name)
    warn_deprecated(f"{old_module}.{name}", f"use {new_module}.{name}")
    return value


def forward(old_module: str, target: str, advice: str = "") -> Callable[[str], Any]:
    """Warn, and return a module ``__getattr__`` that reads attributes from the module ``target``.

    Args:
        old_module: The name of the deprecated module.
        target: The name of the module that has its contents now.
        advice: What to use instead; by default ``target``.
    """
    module = import_module(target)
    warn_deprecated(old_module, advice or f"use {target}")

    def get_attribute(name: str) -> Any:
        if name == "__all__" and not hasattr(module, name):  # for "import *"
            return [public for public in vars(module) if not public.startswith("_")]
        if name == "__path__":
            raise AttributeError(name)
        return getattr(module, name)

    return get_attribute


def forward_script(name: str, old_module: str, target: str) -> Callable[[str], Any]:
    """Run ``target`` as a script if ``name`` is ``"__main__"``; otherwise act like `forward`."""
    if name != "__main__":
        return forward(old_module, target)
    warn_deprecated(f"python -m {old_module}", f"use python -m {target}")
    runpy.run_module(target, run_name="__main__", alter_sys=True)
    raise SystemExit(0)
