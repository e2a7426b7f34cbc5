"""The names that `distjob.backend`, `distjob.store` and `distjob.testing` had up to 0.3.0."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from distjob._compat import warn_deprecated

_MOVED = {
    "distjob.backend.life": "distjob.backend.lifecycle",
    "distjob.backend.listening": "distjob.backend.subscriptions",
    "distjob.backend.opened": "distjob.backend.wrappers",
    "distjob.backend.source": "distjob.backend.connection",
    "distjob.backend.world": "distjob.backend.runtime",
}
_RENAMED = {
    "distjob.backend.life": {"Life": "Lifecycle"},
    "distjob.backend.opened": {"told": "translate_errors"},
    "distjob.backend.sections": {"Mistake": "InvalidSetting", "later": "lazy_import"},
    "distjob.backend.source": {
        "Fault": "StoreError",
        "Feed": "Subscription",
        "Source": "StoreConnection",
    },
    "distjob.backend.tasks": {"TaskBell": "TaskWakeupEvent"},
    "distjob.backend.threads": {"ThreadBell": "ThreadWakeupEvent"},
    "distjob.backend.world": {"Bell": "WakeupEvent", "World": "Runtime", "now": "run_sync"},
    "distjob.store": {
        "Backend": "distjob.backend.Backend",
        "Finding": "distjob.backend.findings.Finding",
        "Verbs": "Operations",
    },
    "distjob.testing.memory": {
        "MemoryFeed": "MemorySubscription",
        "MemorySource": "MemoryStoreConnection",
    },
    "distjob.testing.sync_adapter": {"Proxy": "BlockingWrapper"},
}


def renamed(module: str, name: str) -> Any:
    """Warn, and return what the attribute ``name`` of ``module`` was in 0.3.0."""
    if name == "__all__":  # "import *" gets the current and the old names
        names = [*vars(import_module(_MOVED.get(module, module))), *_RENAMED.get(module, ())]
        return [public for public in names if not public.startswith("_")]
    new = _RENAMED.get(module, {}).get(name, name if module in _MOVED else None)
    if new is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    path = new if "." in new else f"{_MOVED.get(module, module)}.{new}"
    target, _, new = path.rpartition(".")
    value = getattr(import_module(target), new)
    warn_deprecated(f"{module}.{name}", f"use {path}")
    return value
