"""Classify the exceptions of a user's work, and describe them for the store."""

from __future__ import annotations

import re
from collections.abc import Iterator

from distjob._util.scrub import scrubbed
from distjob.errors import JobFailed

MAX_TEXT = 1000
"""The most characters of an exception's text that are stored."""
SUBCLASS = f"({JobFailed.__name__})"
"""Follows the stored name of a subclass of `JobFailed`."""


def describe(error: BaseException) -> str:
    """Return the type and the text of ``error``, in one printable line without secrets."""
    errors = leaves(error)
    if len(errors) == 1 or is_failure(error):
        error, text = errors[0], "; ".join(map(_text_of, errors))
    else:
        text = "; ".join(f"{type(each).__name__}: {_text_of(each)}" for each in errors)
    name = type(error).__name__
    if isinstance(error, JobFailed) and name != JobFailed.__name__:
        name += SUBCLASS
    text = re.sub(r"[ \t-\r\x85\u2028\u2029]+", " ", text).strip(" ")
    text = re.sub(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]", "?", text)
    if len(text) > MAX_TEXT:
        text = f"{text[: MAX_TEXT - 3]}..."
    return f"{name}: {text}" if text else name


def _text_of(error: BaseException) -> str:
    try:
        return scrubbed(str(error))
    except Exception as failure:  # noqa: BLE001  a fault in the handler's class
        return f"(its __str__ has raised {type(failure).__name__})"


def is_failure(error: BaseException) -> bool:
    """Return whether ``error`` is a `JobFailed`, or a group of them."""
    return all(isinstance(each, JobFailed) for each in leaves(error))


def leaves(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group, or else ``error`` itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in leaves(each)]
    return [error]


def causes(error: BaseException, earlier: int = 0) -> Iterator[BaseException]:
    """Yield ``error``, and each exception that it contains or has replaced.

    The search stops before the exception with the id ``earlier``.
    """
    pending, seen = [error], {earlier} - {id(error)}
    while pending:
        if id(each := pending.pop()) in seen:
            continue
        seen.add(id(each))
        yield each
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions
        pending += [other for other in (each.__cause__, each.__context__) if other is not None]


def is_timeout(error: BaseException, earlier: int) -> bool:
    """Return whether ``error`` comes from a timeout, after which the request may take effect.

    Libraries such as requests and httpx raise their own type, with a `TimeoutError` as its cause.
    `JobTimeout` is none of these: the work that it has prevented was never started.

    ``earlier`` is the id of the exception that was being handled when the work began. That one is a
    cause of every error in the work, but says nothing about it.
    """
    import subprocess  # only a failure needs this module, which is slow to import

    timeouts = TimeoutError, subprocess.TimeoutExpired
    return any(isinstance(each, timeouts) for each in causes(error, earlier))
