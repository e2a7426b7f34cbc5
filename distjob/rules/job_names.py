"""Convert the name of a job type, as a caller has written it, or explain why it is not valid."""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, StrEnum
from functools import cache
from typing import TypeVar

from distjob._util.text import normalize_name, suggestion
from distjob.errors import BadRequest
from distjob.rules.jobs import PLAIN_JOBS, AgentJob, AsyncJob, Job, OnOwnerLoss, Slot

_DELETING = frozenset({"delete", "remove", "undefine"})

_HYPHENATED = {job.replace(" ", "-"): job.value for job in (*PLAIN_JOBS, *AsyncJob) if " " in job}

E = TypeVar("E", bound=StrEnum)
T = TypeVar("T")

# For each enum: the noun for its members, and the calls that accept them. If several enums share a
# value, an error message names the first one.
_USAGE: dict[type[StrEnum], tuple[str, str]] = {
    Job: ("a sync job", "begin(), try_begin() or allow()"),
    AgentJob: ("a guest agent job", "begin_agent() or begin(..., agent=...)"),
    AsyncJob: ("an async job", "begin_async() or adopt()"),
    OnOwnerLoss: ("an on_owner_loss policy", "begin_async(..., on_owner_loss=...)"),
    Slot: ("a slot", "distjob.fencing.Guard"),
}


def stored_spelling(job: T) -> T | str:
    """Convert the command's spelling of a job type, such as "migration-out", to the type's value.

    Any other argument is returned unchanged.
    """
    return _HYPHENATED.get(job, job) if isinstance(job, str) else job


def parse_enum(enum: type[E], value: object, vm: str) -> E:
    """Convert ``value``, a member of ``enum`` or its string value, to the member.

    Several enums share values: `Job.MODIFY` and `AgentJob.MODIFY` compare equal. A member of one
    of distjob's enums is therefore never accepted for another.

    Raises:
        BadRequest: ``value`` is anything else. ``vm`` is only used in the message.
    """
    if isinstance(value, str) and (isinstance(value, enum) or type(value) not in _USAGE):
        members = _public_members(enum)
        member = members.get(value) or members.get(stored_spelling(value))
        if isinstance(member, enum):
            return member
    raise BadRequest(f"VM {vm!r}: {_explain_invalid(enum, value)}")


@cache
def _public_members(enum: type[StrEnum]) -> dict[str, StrEnum]:
    """Return the members that callers can request, by value."""
    return {member.value: member for member in enum if not _is_internal(member)}


def _is_internal(member: object) -> bool:
    """Return whether ``member`` is a job type that callers cannot request directly."""
    return isinstance(member, Job) and member not in PLAIN_JOBS


def explain_deletion(value: object, known: Collection[str]) -> str | None:
    """Return the error text for a job type such as "delete", or None for any other value.

    The text lists no ``known`` types, because the reader would pick "destroy". That job only powers
    a VM off, and may begin during any async job.
    """
    if Job.DESTROY not in known or not isinstance(value, str):
        return None
    if _DELETING.isdisjoint(normalize_name(value).split("_")):
        return None
    return f"{_format_value(value)} is not a type of job; use 'modify' for a deletion"


def _explain_invalid(enum: type[StrEnum], value: object) -> str:
    """Explain why ``value`` is not valid for ``enum``, and list the valid values."""
    valid = list(_public_members(enum))
    if explanation := explain_deletion(value, valid):
        return explanation
    member = value if isinstance(value, Enum) else _find_in_other_enums(enum, value)
    if member is None:
        noun, _ = _USAGE[enum]
        hint = suggestion(value, valid) if isinstance(value, str) else ""
        return f"{_format_value(value)} is not {noun}{hint} (known: {', '.join(valid)})"
    return (
        f"{_format_value(value)} {_describe_usage(enum, member)} (known here: {', '.join(valid)})"
    )


def _find_in_other_enums(expected: type[StrEnum], value: object) -> StrEnum | None:
    """Return the member that ``value`` names, unless it names none or a valid one."""
    if not isinstance(value, str):
        return None
    name = normalize_name(value)
    matches = [member for enum in _USAGE for member in enum if normalize_name(member.value) == name]
    valid_here = any(isinstance(match, expected) and not _is_internal(match) for match in matches)
    return None if valid_here or not matches else matches[0]


def _describe_usage(expected: type[StrEnum], member: Enum) -> str:
    """Describe where ``member`` can be used, as the rest of a sentence that starts with it."""
    if _is_internal(member):
        return "is an internal job type; use begin_async() or nested()"
    for enum, (noun, calls) in _USAGE.items():
        if isinstance(member, enum):
            return f"is {noun}; pass it to {calls}"
    return f"is not from a distjob enum; pass a member of {expected.__name__} or its string value"


def _format_value(value: object) -> str:
    """Format an argument for an error message, truncating long values."""
    if isinstance(value, Enum):
        return f"{type(value).__name__}.{value.name}"
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:60]}..."
