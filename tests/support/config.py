"""Fake backends and helpers for the settings tests."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pytest

from distjob.backend.connection import StoreConnection
from distjob.backend.runtime import Runtime
from distjob.config import load
from distjob.errors import ConfigError
from distjob.testing.memory import MemoryServer, MemoryStoreConnection

SECRET = "hunter2-s3cr3t"


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """A nested section."""

    host: str
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)] = 1


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """A backend's settings section with a field of every supported type."""

    url: str = "test://localhost"
    password: str = ""
    pin: Annotated[str, msgspec.Meta(extra={"secret": True}, pattern=r"^[0-9]*\Z")] = ""
    mode: Literal["single", "cluster"] = "single"
    tls: bool = False
    ratio: float = 1.0
    count: int | None = None
    nodes: tuple[Node, ...] = ()
    ports: list[int] = []
    labels: dict[str, str] = {}
    main: Node | None = None

    def __post_init__(self) -> None:
        if "bad" in self.url:
            raise ValueError(f"can't use {self.url} with {self.password!r}, pin {self.pin}")


class Strict(msgspec.Struct, frozen=True, kw_only=True):
    """A settings section with a required key."""

    address: str


class Point:
    """A fake entry point. `load` returns ``target``, or raises it if it is an exception."""

    def __init__(self, name: str, target: object, value: str = "test_pkg.store:backend") -> None:
        self.name, self.value, self._target = name, value, target
        self.module = value.partition(":")[0]

    def load(self) -> object:
        if isinstance(self._target, Exception):
            raise self._target
        return self._target


class RecordingStoreConnection(MemoryStoreConnection):
    """An in-memory source that records in ``asked`` the arguments that it was opened with."""

    def __init__(self, runtime: Runtime, *asked: object) -> None:
        super().__init__(MemoryServer(), runtime)
        self.asked = asked


async def open_recording_connection(
    section: Section, namespace: str, ttl: float, runtime: Runtime, _: int
) -> StoreConnection:
    """Open an in-memory source that records its URL, namespace and TTL."""
    return RecordingStoreConnection(runtime, section.url, namespace, ttl)


async def open_without_library(*_: object) -> StoreConnection:
    """Fail like a backend whose client library is not installed."""
    import library_that_nobody_has.client  # type: ignore[import-not-found]  # noqa: F401


Write = Callable[[str | bytes], Path]
TIMEOUT_TOO_LONG = (
    "must be at most session.ttl, ideally a fifth of it"  # the error for too long a timeout
)


def error_of(source: Any) -> str:
    """Return the message of the `ConfigError` that loading ``source`` raises.

    Also check that the message is one line, and that the traceback does not contain `SECRET`.
    """
    with pytest.raises(ConfigError) as caught:
        load(source)
    formatted = "".join(traceback.format_exception(caught.value))
    assert SECRET not in formatted
    assert "\n" not in str(caught.value)
    return str(caught.value)
