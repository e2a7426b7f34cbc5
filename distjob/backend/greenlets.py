"""Detect that eventlet or gevent has replaced this process's threads with greenlets.

In such a process, a client library that blocks in C code or waits for its own threads hangs
forever. This module imports neither library: a patched process has already imported the one it
uses.
"""

from __future__ import annotations

import sys

from distjob.errors import ConfigError

_PATCH_CHECKS = {
    "eventlet": ("eventlet.patcher", "is_monkey_patched", "thread"),
    "gevent": ("gevent.monkey", "is_module_patched", "threading"),
}
"""For each library: the module, function and argument that tell whether threads are patched."""


def patched_by(hub: str) -> bool:
    """Return whether "eventlet" or "gevent" has patched the threads of this process."""
    module, function, argument = _PATCH_CHECKS[hub]
    return module in sys.modules and bool(getattr(sys.modules[module], function)(argument))


def refuse(store: str, *hubs: str) -> None:
    """Refuse to use a store in a process with monkey-patched threads.

    Args:
        store: The name of the store, for the error message.
        *hubs: The libraries that the store does not work with: "eventlet", "gevent" or both.

    Raises:
        ConfigError: One of these libraries has patched the threads of this process.
    """
    for hub in hubs:
        if patched_by(hub):
            msg = (
                f"{store} cannot be used in a process whose threads are greenlets ({hub}): its "
                "client library would hang; use Redis or SQLite, or a separate process"
            )
            raise ConfigError(msg)
