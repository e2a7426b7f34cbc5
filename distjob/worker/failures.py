"""Store an exception, and restore it for a later attempt, without I/O.

A replay must enter the ``except`` blocks that the first run entered, so an exception returns with
its own class. Stored data never causes an import, nor a call of a user's constructor.
Every client can read stored data, so the secrets in an exception are hidden.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Literal

import msgspec

from distjob._util.failures import MAX_TEXT, describe, is_failure, leaves
from distjob._util.redact import HIDDEN
from distjob._util.scrub import scrubbed, scrubbed_data
from distjob.errors import BadRequest, DistjobError, JobFailed
from distjob.worker import rules
from distjob.worker.stop import is_cancellation

NOT_JSON = TypeError, ValueError, RecursionError
"""The errors of `to_json`."""
_MAX_SCANNED = 1 << 16
"""Long output is scrubbed before it is cut, because a password is known by the text after it."""
_NO_REFUSAL = f"a step has failed{rules.DETAILS}"
"""Precedes the text of an error that is no `JobFailed`, which is not meant for customers."""


class Failure(msgspec.Struct, frozen=True, omit_defaults=True):
    """An exception that each later attempt gets again."""

    kind: Literal["failed", "timeout", "invalid"]
    text: str = ""
    """The text for the class of `kind`, which replaces a class that cannot be restored."""
    subclass: str = ""
    """The module and the name of the exception's own class."""
    attributes: str = "{}"
    arguments: str = "[]"
    """The ``args`` of an exception that is no `JobFailed`."""
    binary: dict[str, bytes] = {}
    """Its attributes that are bytes, such as the output of a command."""

    @classmethod
    def of(cls, error: BaseException) -> Failure:
        """Return the failure that stands for ``error``."""
        if is_cancellation(error):
            return cls("timeout", "the handler has cancelled a step")
        text = _text_for(error)
        if is_failure(error):
            first = leaves(error)[0]
            return cls("failed", text, _name_of(type(first)), _attributes_of(first))
        # A rollback that logs an attribute must not fail for the lack of it.
        attributes = vars(error).items()
        return cls(
            "timeout" if isinstance(error, TimeoutError) else "failed",
            text,
            _name_of(type(error)),
            _scrubbed_json({name: _shortened(value) for name, value in attributes}),
            _arguments_of(error),
            {name: _shortened_bytes(value) for name, value in attributes if type(value) is bytes},
        )

    @property
    def is_refusal(self) -> bool:
        """Whether the original exception was a `JobFailed`."""
        return self.kind == "failed" and not self.text.startswith(_NO_REFUSAL)

    def exception(self) -> Exception:
        """Return a new exception, of the original class if that can be restored."""
        if self.kind == "invalid":
            return BadRequest(self.text)
        classes = {_name_of(each): each for each in _with_subclasses(Exception)}
        if (cls := classes.get(self.subclass)) is not None:
            if issubclass(cls, JobFailed):
                return self._instance(cls, [self.text])
            with suppress(TypeError):  # a group or a class of an extension needs other arguments
                error = self._instance(cls, json.loads(self.arguments))
                # Another text shows that the class depends on state that was not stored.
                # But a hidden secret can change the text too, and must not change the class.
                if (text := _text_for(error)) == self.text or HIDDEN in text:
                    return error
        if self.kind == "timeout":
            return self._instance(TimeoutError, [self.text])
        error = self._instance(JobFailed, [self.text])
        return error if self.is_refusal else rules.not_of_handler(error)

    def _instance(self, cls: type[Exception], arguments: list[object]) -> Exception:
        # The class's own constructor can have any parameters, and any effect.
        base: Any = next(each for each in cls.__mro__ if each.__module__ == "builtins")
        error: Exception = base.__new__(cls, *arguments)
        base.__init__(error, *arguments)
        attributes = json.loads(self.attributes) | self.binary
        # The libvirt wrapper has given the original a second base class, and this attribute.
        wrapper = sys.modules.get("distjob.libvirt._calls.errors")
        if wrapper and "err" in attributes and isinstance(error, DistjobError):
            wrapper.convert(error)
        vars(error).update(attributes)
        return error


def _text_for(error: BaseException) -> str:
    described = describe(error)
    if is_failure(error) or isinstance(error, TimeoutError):
        return described.partition(": ")[2]
    return _NO_REFUSAL + described


def _attributes_of(error: BaseException) -> str:
    return _scrubbed_json(
        {name: value for name, value in vars(error).items() if _is_small_json(value)}
    )


def _scrubbed_json(value: object) -> str:
    return to_json(scrubbed_data(json.loads(to_json(value))))


def _shortened_bytes(value: bytes) -> bytes:
    return scrubbed(value[:_MAX_SCANNED].decode("latin-1")).encode("latin-1")[:MAX_TEXT]


def _shortened(value: object) -> object:
    if isinstance(value, str):
        return scrubbed(value[:_MAX_SCANNED])[:MAX_TEXT]
    if _is_small_json(value):
        return value
    return [] if isinstance(value, list) else None  # `add_note` needs a list


def _arguments_of(error: BaseException) -> str:
    # The `args` of an OSError lack its file names, and those of a DistjobError add its attributes.
    base = OSError if isinstance(error, OSError) else BaseException
    arguments = base.__reduce__(error)[1]
    # JSON turns a tuple into a list, which would change the text.
    if _is_small_json(arguments) and json.loads(to_json(arguments)) == list(arguments):
        return _scrubbed_json(arguments)
    return to_json([describe(error).partition(": ")[2]])


def _is_small_json(value: object) -> bool:
    try:
        return len(to_json(value)) <= MAX_TEXT
    except NOT_JSON:
        return False


def _with_subclasses(cls: type[Exception]) -> Iterator[type[Exception]]:
    yield cls
    for each in cls.__subclasses__():
        if _name_of(each) != _name_of(each.__bases__[0]):  # else the libvirt wrapper has made it
            yield from _with_subclasses(each)


def _name_of(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def to_json(value: object) -> str:
    """Return ``value`` as compact JSON. Raises one of `NOT_JSON`."""
    return json.dumps(value, allow_nan=False, separators=(",", ":"))
