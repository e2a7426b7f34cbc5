"""What a VM may be called, how long a wait and a TTL may be, what is no path of a file.

The one place that knows these bounds: the client, the guards and the settings all ask here. A VM's
name means nothing to distjob: NUL, '/', newlines and emoji are as good as letters. Knows nothing
of stores, jobs or files.
"""

from __future__ import annotations

import difflib
import logging
import re
import unicodedata
from collections.abc import Collection
from datetime import timedelta
from typing import TypeAlias

from distjob.errors import BadRequest

Seconds: TypeAlias = float | timedelta
"""How a time to wait may be given."""
MAX_VM_BYTES = 255
MAX_LABEL = 255
MAX_WAIT = 31_536_000.0
"""A year, in seconds: longer is a mistake in the unit, and some timers overflow."""
MIN_HOLD = 0.1
MIN_TTL = 0.1
MAX_TTL = 86_400.0
MAX_SPELLING_WARNINGS = 100
"""How many VM names a process warns about; a large fleet would otherwise flood the log."""

log = logging.getLogger("distjob")

_UUID = re.compile(
    r"(?<![0-9a-z])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32})(?![0-9a-z])",
    re.ASCII | re.IGNORECASE,
)
_warned: dict[str, object] = {}


def check_vm(vm: object) -> str:
    """Return ``vm`` if it can name a VM: a str of 1 to 255 bytes in UTF-8, of any characters.

    Logs a warning, once, if other controllers are likely to spell the name differently.

    Raises BadRequest, which says what it got and what would be right. Thread-safe.
    """
    if type(vm) is str and 0 < len(vm) < 64 and vm.isascii() and vm.islower() and vm == vm.strip():
        return vm
    if not isinstance(vm, str):
        raise BadRequest(
            f"a VM is named by a str of 1 to {MAX_VM_BYTES} bytes, not by {type(vm).__name__}"
            " (decode bytes; str() a UUID)"
        )
    if not vm:
        raise BadRequest(f"the name of a VM is empty; it takes 1 to {MAX_VM_BYTES} bytes of UTF-8")
    try:
        size = len(vm.encode())
    except UnicodeEncodeError as error:
        raise BadRequest(
            f"the name of VM {_short(vm)} has a lone surrogate at index {error.start}, which UTF-8"
            " can't carry; decode names as UTF-8, without surrogateescape"
        ) from None
    if size > MAX_VM_BYTES:
        raise BadRequest(
            f"the name of VM {_short(vm)} has {size} bytes in UTF-8;"
            f" it may have 1 to {MAX_VM_BYTES}: use the VM's UUID"
        )
    _warn_about_spelling(vm)
    return vm


def _warn_about_spelling(vm: str) -> None:
    """Warn if ``vm`` has an unusual spelling. The name is a stored key, so it is not changed."""
    stripped = vm.strip()
    composed = unicodedata.normalize("NFC", stripped)
    usual = _UUID.sub(lambda uuid: uuid[0].lower(), composed)
    if usual == vm or len(_warned) >= MAX_SPELLING_WARNINGS:
        return
    token = object()
    if _warned.setdefault(vm, token) is not token:  # atomic, so only one thread warns
        return
    causes = {
        "outer white space": stripped != vm,
        "a Unicode form other than NFC": composed != stripped,
        "an upper-case UUID": usual != composed,
    }
    # Escapes show the difference between two normal forms, which otherwise look the same.
    show = ascii if composed != stripped else repr
    log.warning(
        "VM name %s has %s, and each spelling is a separate VM: use %s on all controllers",
        show(vm),
        " and ".join(cause for cause, found in causes.items() if found),
        show(usual) if usual else "a name with visible characters",
    )


def check_label(what: str, label: object) -> str:
    """Return ``label`` if it can be shown to people on one line: printable, at most 255 characters.

    ``what`` names it in the error. Raises BadRequest. Thread-safe.
    """
    if isinstance(label, str) and len(label) <= MAX_LABEL and label.isprintable():
        return label
    raise BadRequest(
        f"{what} is a str of at most {MAX_LABEL} printable characters, not {label!r:.80}"
    )


def check_wait(seconds: object) -> float:
    """Return ``seconds`` as a float if it can be waited: 0 to a year, finite; or a timedelta.

    Raises BadRequest. Thread-safe.
    """
    return _seconds("a wait", seconds, 0.0, MAX_WAIT)


def check_hold(seconds: object) -> float:
    """Return ``seconds`` as a float if a job may be held for so long: 0.1 to a year, finite.

    Raises BadRequest. Thread-safe.
    """
    return _seconds("a hold", seconds, MIN_HOLD, MAX_WAIT)


def check_ttl(seconds: object) -> float:
    """Return ``seconds`` as a float if a session may have it as TTL: 0.1 to 86400, finite.

    Raises BadRequest. Thread-safe.
    """
    return _seconds("a session's TTL", seconds, MIN_TTL, MAX_TTL)


def check_path(path: str) -> str:
    """Return ``path`` if it can be the path of a SQLite file, which others open by it, too.

    Raises BadRequest for what names a database in memory, and for a URL. Thread-safe.
    """
    if path.rpartition("/")[2] == ":memory:":
        raise BadRequest(
            "':memory:' is no file: nobody else would see what is in it; name a file (for tests in"
            " one process there is distjob.testing.memory)"
        )
    if re.match(r"file:|[A-Za-z][A-Za-z0-9+.-]*://", path):
        raise BadRequest("a path is wanted, such as /var/lib/distjob/jobs.db, not a URL")
    return path


def suggestion(name: str, known: Collection[str]) -> str:
    """``; did you mean 'x'?``, or nothing. Takes no notice of case, nor of `-`, `_` and blank."""
    like = {normalize_name(one): one for one in known}
    near = difflib.get_close_matches(normalize_name(name), like, 1)
    return f"; did you mean {like[near[0]]!r}?" if near else ""


def normalize_name(name: str) -> str:
    return name.lower().replace("-", "_").replace(" ", "_")


def _seconds(what: str, seconds: object, low: float, high: float) -> float:
    right = f"{what} is a number of seconds from {low:g} to {high:.0f}"
    if isinstance(seconds, timedelta):
        seconds = seconds.total_seconds()
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise BadRequest(f"{right}, not {type(seconds).__name__}")
    if not low <= seconds <= high:  # false for NaN, too
        # NaN is neither small nor large; an int of thousands of digits can't even be printed.
        shown = "a number far beyond that" if abs(seconds) > 1e18 else str(seconds)
        raise BadRequest(f"{right}, not {shown}")
    return float(seconds)


def _short(vm: str) -> str:
    return repr(vm) if len(vm) <= 40 else f"{vm[:40]!r}..."
