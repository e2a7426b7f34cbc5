"""Encode and decode the results of a job's steps, without I/O.

The field ``steps`` of the job's extension data has the `Results` as JSON, zlib and then base64.
The field ``last_cleanup`` has the position of the latest cleanup that has got its own attempts.
"""

from __future__ import annotations

import base64
import json
import zlib
from typing import Any

import msgspec

from distjob.errors import RecordError
from distjob.worker.failures import NOT_JSON, Failure, to_json

MAX_STORED = 200_000
"""The most bytes for the names and results of one job. Its delegated jobs can have 700,000."""
SMALL = 16
"""A result of this many bytes is stored in a full job too, so that its cleanup can succeed."""
MIN_PREFIX = 8192
"""A shorter text is compressed from its start, to avoid keeping zlib's state of 256 KiB."""


class Results(msgspec.Struct, omit_defaults=True):
    """The steps of one job."""

    ended: dict[str, str | Failure] = {}
    """The result of each step that has ended. A value is a JSON text."""
    cleanups: dict[str, Failure] = {}
    """The steps that have started after an error, each with that error."""
    possible_cleanups: set[str] = set()
    """The steps that another task or thread than the handler's has called."""
    latest: list[str] = []
    """The step that has started last, after the earlier such steps that its attempt had missed."""
    abort_seen: tuple[str, int] | None = None
    """The check that first saw the abort request: the step before it, and its number since then."""
    most_checks: int = 0
    """The most abort checks that the handler has made between two steps."""
    aborted: set[str] = set()
    """The steps whose error was their answer to the abort request."""
    failed_cleanups: list[str] = []
    """The cleanups that have had a failure as their result. No replay may skip them."""
    repeats: dict[str, int] = {}
    """How often the job was given up because of each cleanup."""
    to_repeat: set[str] = set()
    """The steps that the next attempt runs again. Until then, their failures stay in `ended`."""
    after_failed_cleanup: list[str] = []
    """The `cleanups` whose error was that of a cleanup in `repeats`, and so need not recur."""
    timed_out: set[str] = set()
    """The steps that have timed out in any attempt, and so may have had their effect."""
    has_changed_vm: bool = False
    """Whether an attempt that has called no step has changed the VM under a nested job."""

    def encode(self, compressor: Compressor | None = None) -> str:
        """Return the field ``steps``. The writes of one attempt share a ``compressor``."""
        # `ended` is the first field, and a new result is added before its closing brace.
        stable = len(msgspec.json.encode(Results(self.ended))) - len("}}")
        data = (compressor or Compressor()).compress(msgspec.json.encode(self), stable)
        return base64.b64encode(data).decode()


class Compressor:
    """Compresses the versions of a growing text, and their common prefix only once."""

    def __init__(self) -> None:
        self._prefix = self._output = b""
        self._stream: zlib._Compress | None = None
        """The state of zlib after `_prefix`, for which it has returned `_output` so far."""

    def compress(self, text: bytes, stable: int) -> bytes:
        """Return ``text`` in the format of zlib. Its first ``stable`` bytes are likely to stay."""
        if stable < MIN_PREFIX:
            return zlib.compress(text)
        prefix = text[:stable]
        # Without a stream, the next call starts again if a signal handler interrupts this one.
        stream, self._stream = self._stream, None
        if stream is None or not prefix.startswith(self._prefix):
            stream, self._prefix, self._output = zlib.compressobj(), b"", b""
        self._output += stream.compress(prefix[len(self._prefix) :])
        self._prefix, self._stream = prefix, stream
        rest = stream.copy()
        return self._output + rest.compress(text[stable:]) + rest.flush()


def size_of(name: str, result: str | Failure) -> int:
    """Return the bytes of a step that count towards `MAX_STORED`."""
    text = result if isinstance(result, str) else msgspec.json.encode(result)
    return len(name.encode()) + len(text)


def result_for(name: str, value: object, room: int) -> str | Failure:
    """Return what to store for a step that has returned ``value``, in ``room`` bytes.

    An invalid value is stored as a failure, because the step has had its effect.
    """
    try:
        text = to_json(value)
    except NOT_JSON as error:
        return Failure(
            "invalid",
            f"the step {name!r} has run, but its result is not JSON ({error!s:.100});"
            " wrap the call in a function that returns a name or None",
        )
    if len(text) > max(SMALL, room):
        return Failure(
            "invalid",
            f"the step {name!r} has run, but its result of {len(text):,} bytes exceeds the"
            f" {MAX_STORED:,} for all steps of a job; store it elsewhere, and return its key",
        )
    return text


def value_of(result: str) -> Any:
    """Return a new copy of a step's value."""
    return json.loads(result)


class _Extension(msgspec.Struct):
    steps: str | None = None
    last_cleanup: int = 0


def last_cleanup(more: msgspec.Raw) -> int:
    """Return the field ``last_cleanup`` of extension data that `decode` has accepted."""
    return msgspec.json.decode(more, type=_Extension).last_cleanup


def decode(more: msgspec.Raw) -> Results:
    """Return the results in a job's extension data. Raises `RecordError`."""
    try:
        if (text := msgspec.json.decode(more, type=_Extension).steps) is None:
            return Results()
        return msgspec.json.decode(zlib.decompress(base64.b64decode(text)), type=Results)
    except (ValueError, zlib.error, msgspec.DecodeError) as error:
        raise RecordError(
            f"the results of the job's steps are unreadable ({error}); upgrade this worker, or"
            " check the VM and discard the job"
        ) from error
