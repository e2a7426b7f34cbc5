"""Conversion of arguments to job enums, with error messages that name the right call.

Several distjob enums share values: `Job.MODIFY` and `AgentJob.MODIFY` are both "modify" and compare
equal. A member of one enum is therefore never accepted for another. A plain string is accepted by
every enum that has it as a value.

This is separate from `distjob.validation` because backends import that module and must not depend
on the job rules.
"""

from __future__ import annotations

from enum import Enum, StrEnum
from functools import cache
from typing import TypeVar

from distjob.errors import BadRequest
from distjob.rules.jobs import PLAIN_JOBS, AgentJob, AsyncJob, Job, OnOwnerLoss, Slot
from distjob.validation import normalize_name, suggestion

E = TypeVar("E", bound=StrEnum)

# For each enum: the noun for its members, and the calls that accept them. If several enums share a
# value, an error message names the first one.
_USAGE: dict[type[StrEnum], tuple[str, str]] = {
    Job: ("a sync job", "begin(), try_begin() or allow()"),
    AgentJob: ("a guest agent job", "begin_agent() or begin(..., agent=...)"),
    AsyncJob: ("an async job", "begin_async() or adopt()"),
    OnOwnerLoss: ("an on_owner_loss policy", "begin_async(..., on_owner_loss=...)"),
    Slot: ("a slot", "distjob.fencing.Guard"),
}


def parse_enum(enum: type[E], value: object, vm: str) -> E:
    """Convert ``value``, a member of ``enum`` or its string value, to the member.

    Raises:
        BadRequest: ``value`` is anything else. ``vm`` is only used in the message.
    """
    if isinstance(value, str) and (isinstance(value, enum) or not isinstance(value, Enum)):
        member = _public_members(enum).get(value)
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


def _explain_invalid(enum: type[StrEnum], value: object) -> str:
    """Explain why ``value`` is not valid for ``enum``, and list the valid values."""
    valid = list(_public_members(enum))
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
