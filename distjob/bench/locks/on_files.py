"""The file locks of other libraries, for comparison with the SQLite backend."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from distjob.bench.locks.lock import Lock
from distjob.config import Settings


def sibling_path(settings: Settings, name: str) -> Path:
    """Return a path next to the SQLite database. ``name`` must contain the namespace."""
    file = Path(settings.section.path)
    return file.with_name(f"{file.name}-{name}")


@contextmanager
def filelock(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Yield ``FileLock`` locks of the filelock library."""
    from filelock import FileLock

    locks = [FileLock(sibling_path(settings, name)) for name in names]
    yield [Lock(lock.acquire, lock.release) for lock in locks]


@contextmanager
def fasteners(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Yield ``InterProcessLock`` locks of the fasteners library."""
    from fasteners import InterProcessLock

    locks = [InterProcessLock(sibling_path(settings, name)) for name in names]
    yield [Lock(lock.acquire, lock.release) for lock in locks]
