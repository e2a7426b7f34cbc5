"""Deprecated spellings of earlier releases, as thin forwards to their replacements.

Other modules import this package only inside the branch that handles a deprecated spelling, so a
program that uses none never loads it.

    abort.py        ``abort(api=, wait=)``
    backend.py      ``Backend(connect=, connect_async=)``
    names.py        the old names in ``distjob.backend``, with wrappers in toolkit.py and memory.py
    store.py        stores without ``append`` and ``settle``
    offloop.py      ``distjob.offloop.OffLoop``
    both.py         ``distjob.both``
    handover.py     ``open_store`` and the store classes, with redis.py, etcd.py and zookeeper.py
    bench.py        ``python -m distjob.testing.bench``
    campaign.py     ``Ground`` and ``Blow``
    permits.py      ``distjob.PlaceStatus``
    guard.py        ``Guard.admit(vm, slot, token)``
    settings.py     a session TTL below the store's minimum
    cli.py          ``distjob run`` and ``adopt`` without ``--``; ``distjob abort --wait``
    modules.py      what the stubs of moved modules call
    moved/          the stubs at the old import paths, such as ``distjob_redis.store``. Each package
                    has a folder here, which it adds to its ``__path__``
"""

from __future__ import annotations

import sys
import warnings
from types import FrameType

_INTERNAL_PACKAGES = frozenset(
    {"distjob", "distjob_etcd", "distjob_redis", "distjob_sqlite", "distjob_zookeeper"}
    | {"contextlib", "importlib"}
)


def warn_deprecated(old: str, advice: str) -> None:
    """Issue a DeprecationWarning that points at the first caller outside distjob.

    Args:
        old: The deprecated spelling.
        advice: What to use instead.
    """
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    stacklevel = 1
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] in _INTERNAL_PACKAGES:
        # warnings.warn does not count the frames of the import machinery.
        stacklevel += "importlib._bootstrap" not in frame.f_code.co_filename
        frame = frame.f_back
    warnings.warn(f"{old} is deprecated: {advice}", DeprecationWarning, stacklevel=stacklevel)
