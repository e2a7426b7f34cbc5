"""Parsing and validation of durations, for the clients, the command and the settings."""

from __future__ import annotations

import math
import re
from datetime import timedelta
from typing import TypeAlias

from distjob.errors import BadRequest

Seconds: TypeAlias = float | timedelta
"""A duration, as a number of seconds or a timedelta."""
MAX_WAIT = 31_536_000.0
"""One year in seconds. A larger value probably has the wrong unit, and overflows some timers."""
MIN_HOLD = 0.1
MIN_TTL = 0.1
MAX_TTL = 86_400.0
_UNITS = {
    name: seconds
    for seconds, names in (
        (0.001, "ms msec millisecond milliseconds"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (86_400.0, "d day days"),
    )
    for name in names.split()
}
_NUMBER = r"[-+]?(\d+(_\d+)*(\.\d*)?|\.\d+)(e[-+]?\d{1,3})?"
_NUMBER_WITH_UNIT = rf"(\d+(?:\.\d+)?|\.\d+)\s*({'|'.join(sorted(_UNITS, reverse=True))})"
DURATION_PATTERN = rf"^\s*({_NUMBER}\s*|({_NUMBER_WITH_UNIT}\s*)+)$"
"""Matches the text, in lower case, that `parse_duration` accepts."""


def parse_duration(text: str) -> float:
    """Convert a duration such as ``5``, ``500ms``, ``30 s`` or ``1h30m`` to seconds.

    Raises:
        ValueError: ``text`` is not a duration. The message does not include it.
    """
    text = text.strip().lower()
    if re.fullmatch(_NUMBER, text):
        return float(text)
    if not re.fullmatch(DURATION_PATTERN, text):
        raise ValueError("is not a duration; use for example 5, 5s, 2m or 1h30m")
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(_NUMBER_WITH_UNIT, text))


def check_not_months(text: str) -> None:
    """Refuse a duration such as ``6M``, in a place where months are as plausible as minutes.

    Raises:
        ValueError: The unit is ambiguous. The message does not include ``text``.
    """
    if re.search(r"\d\s*M(?![A-Za-z])", text) and "h" not in text.lower():
        raise ValueError("the unit M could mean minutes or months; write for example 6min or 180d")


def check_wait(seconds: object) -> float:
    """Return a timeout in seconds. Raise BadRequest unless it is between 0 and one year.

    Infinity becomes one year, because timers and JSON need a finite number.
    """
    if seconds == math.inf:
        return MAX_WAIT
    return _check_duration("wait", seconds, 0.0, MAX_WAIT)


def check_hold(seconds: object) -> float:
    """Return a hold limit in seconds. Raise BadRequest unless it is between 0.1 s and one year."""
    if seconds == math.inf:  # no limit
        return math.inf
    return _check_duration("hold", seconds, MIN_HOLD, MAX_WAIT)


def check_ttl(seconds: object) -> float:
    """Return a session TTL in seconds. Raise BadRequest unless it is between 0.1 s and one day."""
    return _check_duration("ttl", seconds, MIN_TTL, MAX_TTL)


def _check_duration(name: str, seconds: object, minimum: float, maximum: float) -> float:
    """Convert a number or a timedelta to seconds. Raise BadRequest if it is out of range."""
    expected = f"{name} must be a number of seconds from {minimum:g} to {maximum:.0f}"
    if isinstance(seconds, timedelta):
        seconds = seconds.total_seconds()
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise BadRequest(f"{expected}, got {type(seconds).__name__}")
    if not minimum <= seconds <= maximum:  # also rejects NaN
        # str() raises for an int with thousands of digits.
        value = "a number far out of range" if abs(seconds) > 1e18 else str(seconds)
        raise BadRequest(f"{expected}, got {value}")
    return float(seconds)
