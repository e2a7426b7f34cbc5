"""Encode and decode the results of a job's steps, without I/O.

The field ``steps`` of the job's extension data has the `Results` as JSON, zlib and then base64.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Literal

import msgspec

from distjob.errors import BadRequest, JobFailed, RecordError
from distjob.worker import rules
from distjob.worker.stop import is_cancellation

MAX_STORED = 200_000
"""The most bytes for the names and results of one job. Its delegated jobs can have 700,000."""
SMALL = 16
"""A result of this many bytes is stored in a full job too, so that its cleanup can succeed."""


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """An exception that each later attempt gets again."""

    kind: Literal["failed", "timeout", "invalid"]
    text: str = ""
    subclass: str = ""
    """The module and the name of the class of a `JobFailed`."""
    attributes: str = "{}"

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        """Return the failure that stands for ``error``."""
        described = rules.describe(error)
        if is_cancellation(error):
            return cls("timeout", "the handler has cancelled a step")
        if isinstance(error, TimeoutError):
            return cls("timeout", described.partition(": ")[2])
        if not rules.is_failure(error):  # its text is not meant for customers
            return cls("failed", f"a step has failed{rules.DETAILS}{described}")
        first, attributes = rules.leaves(error)[0], {}
        for name, value in vars(first).items():
            with suppress(*_NOT_JSON):
                if len(_to_json(value)) <= rules.MAX_TEXT:
                    attributes[name] = value
        text = described.partition(": ")[2]
        return cls("failed", text, _name_of(type(first)), _to_json(attributes))

    def exception(self) -> Exception:
        """Return a new exception. A class that this program lacks becomes `JobFailed`."""
        if self.kind == "timeout":
            return TimeoutError(self.text)
        if self.kind == "invalid":
            return BadRequest(self.text)
        classes = {_name_of(each): each for each in _subclasses(JobFailed)}
        cls = classes.get(self.subclass, JobFailed)
        error = cls.__new__(cls)  # its constructor can have any parameters
        error.args = (self.text,)
        vars(error).update(json.loads(self.attributes))
        return error


def _subclasses(cls: type[JobFailed]) -> Iterator[type[JobFailed]]:
    for each in cls.__subclasses__():
        yield each
        yield from _subclasses(each)


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


_NOT_JSON = TypeError, ValueError, RecursionError


def _to_json(value: object) -> str:
    return json.dumps(value, allow_nan=False, separators=(",", ":"))


class Results(msgspec.Struct, omit_defaults=True):
    """The steps of one job."""

    ended: dict[str, str | Failure] = {}
    """The result of each step that has ended. A value is a JSON text."""
    cleanups: dict[str, Failure] = {}
    """The steps that have started after an error, each with that error."""
    possible_cleanups: set[str] = set()
    """The steps that another task or thread than the handler's has called."""

    def room(self, name: str) -> int:
        """Return the bytes that remain for the result of a new step."""
        used = len(name.encode())
        for other, result in self.ended.items():
            used += len(other.encode())
            used += len(result if isinstance(result, str) else msgspec.json.encode(result))
        return MAX_STORED - used

    def result_for(self, name: str, value: object) -> str | Failure:
        """Return what to store for a step that has returned ``value``.

        An invalid value is stored as a failure, because the step has had its effect.
        """
        try:
            text = _to_json(value)
        except _NOT_JSON as error:
            return Failure(
                "invalid",
                f"the step {name!r} has run, but its result is not JSON ({error!s:.100});"
                " wrap the call in a function that returns a name or None",
            )
        if len(text) > max(SMALL, self.room(name)):
            return Failure(
                "invalid",
                f"the step {name!r} has run, but its result of {len(text):,} bytes exceeds the"
                f" {MAX_STORED:,} for all steps of a job; store it elsewhere, and return its key",
            )
        return text

    def encode(self) -> str:
        """Return the field ``steps``."""
        return base64.b64encode(zlib.compress(msgspec.json.encode(self))).decode()


def value_of(result: str) -> Any:
    """Return a new copy of a step's value."""
    return json.loads(result)


class _Extension(msgspec.Struct):
    steps: str | None = None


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
