"""Locks of others for the processes of one host, which lock a file beside distjob's."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from distjob.bench.locks.lock import Lock
from distjob.config import Settings


def beside(settings: Settings, name: str) -> Path:
    """A file of the bench's own; ``name`` has the namespace in it."""
    file = Path(settings.section.path)
    return file.with_name(f"{file.name}-{name}")


@contextmanager
def filelock(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Its FileLock."""
    from filelock import FileLock

    locks = [FileLock(beside(settings, name)) for name in names]
    yield [Lock(lock.acquire, lock.release) for lock in locks]


@contextmanager
def fasteners(settings: Settings, names: Sequence[str]) -> Iterator[Sequence[Lock]]:
    """Its InterProcessLock."""
    from fasteners import InterProcessLock

    locks = [InterProcessLock(beside(settings, name)) for name in names]
    yield [Lock(lock.acquire, lock.release) for lock in locks]
