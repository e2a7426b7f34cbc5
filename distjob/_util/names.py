"""Validation of the names of VMs and resources.

The clients and the guards use the same checks, so each limit is defined once. distjob does not
interpret VM names: NUL, '/', newlines and emoji are as valid as letters. All functions are
thread-safe.
"""

from __future__ import annotations

import logging
import re
import unicodedata

from distjob._util.text import plain_text
from distjob.errors import BadRequest

DISPOSABLE_NAMESPACE = "tooz"
"""The default namespace of the tooz driver, which is presumed to have no controllers."""
MAX_VM_BYTES = 255
SPELLING_WARNING = (
    "%s name %s has %s, and each spelling is a separate %s: use %s on all controllers"
)
MAX_SPELLING_WARNINGS = 100
"""How many VM names a process warns about; a large fleet would otherwise flood the log."""

log = logging.getLogger("distjob")

_UUID = re.compile(
    r"(?<![0-9a-z])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32})(?![0-9a-z])",
    re.ASCII | re.IGNORECASE,
)
_SPELLED_UUID = re.compile(
    r"\s*(?:\{\s*)?(?:urn:uuid:)?([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?:\s*\})?\s*",
    re.IGNORECASE,
)
"""32 digits without hyphens do not match: they can also be a checksum, or another system's id."""
_warned: dict[str, object] = {}


def check_vm(vm: object, noun: str = "VM") -> str:
    """Return ``vm`` if it is a valid VM name: any str of 1 to 255 bytes in UTF-8.

    Logs a warning, once, if other controllers are likely to spell the name differently. The
    messages call the named thing ``noun``.

    Raises:
        BadRequest: The name is not valid.
    """
    # Fast path for names that are valid and cannot need a spelling warning.
    if type(vm) is str and 0 < len(vm) < 64 and vm.isascii() and vm.islower() and vm == vm.strip():
        return vm
    if not isinstance(vm, str):
        raise BadRequest(
            f"{noun} name must be a str of 1 to {MAX_VM_BYTES} bytes, got {type(vm).__name__};"
            " decode bytes, or convert a UUID with str()"
        )
    vm = plain_text(vm)
    if not vm:
        raise BadRequest(f"{noun} name is empty; it must be 1 to {MAX_VM_BYTES} bytes of UTF-8")
    try:
        size = len(vm.encode())
    except UnicodeEncodeError as error:
        raise BadRequest(
            f"{noun} name {_truncate(vm)} has a lone surrogate at index {error.start}, which UTF-8"
            " cannot encode; decode names as UTF-8, without surrogateescape"
        ) from None
    if size > MAX_VM_BYTES:
        shorter = "the VM's UUID" if noun == "VM" else "a shorter name"
        raise BadRequest(
            f"{noun} name {_truncate(vm)} is {size} bytes in UTF-8, but the limit is"
            f" {MAX_VM_BYTES}; use {shorter}"
        )
    _warn_about_spelling(vm, noun)
    return vm


def canonical_uuid(name: str) -> str | None:
    """Return the UUID that ``name`` spells, as ``str(uuid.UUID)`` writes it, or None."""
    match = _SPELLED_UUID.fullmatch(name)
    return match[1].lower() if match else None


def is_misspelled_uuid(name: str) -> bool:
    """Return whether ``name`` is a UUID, but not in its canonical spelling."""
    return canonical_uuid(name) not in (None, name)


def check_spelling(vm: object) -> None:
    """Raise BadRequest if ``vm``, the VM of a new job, is a UUID in another spelling.

    The name is not corrected, because stored jobs and running controllers may use it as it is.
    Calls that continue or end a stored job therefore skip this check.
    """
    if isinstance(vm, str) and (match := _SPELLED_UUID.fullmatch(vm)) and vm != match[1].lower():
        raise BadRequest(
            f"VM name {plain_text(vm)!r:.80} would be a second lock for its UUID;"
            f" use {match[1].lower()!r} on all controllers"
        )


def _warn_about_spelling(vm: str, noun: str) -> None:
    """Warn if ``vm`` has an unusual spelling. The name is a stored key, so it is not changed."""
    stripped = vm.strip()
    composed = unicodedata.normalize("NFC", stripped)
    usual = _UUID.sub(lambda uuid: uuid[0].lower(), composed)
    if usual == vm or len(_warned) >= MAX_SPELLING_WARNINGS:
        return
    if canonical_uuid(vm):  # the API refuses a new job, and commands also hold the canonical name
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
        SPELLING_WARNING,
        noun,
        show(vm),
        " and ".join(cause for cause, applies in causes.items() if applies),
        noun,
        show(usual) if usual else "a name with visible characters",
    )


def _truncate(vm: str) -> str:
    return repr(vm) if len(vm) <= 40 else f"{vm[:40]!r}..."
