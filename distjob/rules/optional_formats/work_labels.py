"""The labels with which the libvirt wrapper and ``distjob run`` describe libvirt's work.

distjob keeps its own labels beside the caller's. Their keys begin with an underscore, except for
four that people read. If the caller uses one of these four, the caller's value stays and
distjob's gets another key. So distjob uses `own_labels` and `with_own_labels`.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from distjob.rules.jobs import AsyncJob
from distjob.rules.labels import decode_labels, with_labels
from distjob.rules.ticket import AsyncHolder

if TYPE_CHECKING:
    import msgspec

    from distjob.rules.status import JobStatus

CALL = "call"
"""The label for the libvirt call in progress. A job detached without it is meant for adoption."""
SOURCE, TARGET = "source", "target"
"""The labels for the names of the source and target hosts. Only a migration has a target."""
SOURCE_ID, TARGET_ID = "_source", "_target"
"""The labels for the ids of their libvirt daemons. A peer-to-peer migration has only the first."""
PLACED = "_placed"
"""The label for the source's name in the placement record, if there was one when the call began."""
SOURCE_STATE = "_source_state"
"""The label in which the source leaves its final state, for a process that sees only the target."""
OWNER = "owner"
"""The label for an orphan's last controller, which a reconciliation replaces as the job's owner."""
EXCLUSIVE = "_exclusive"
"""The label that distinguishes a ``dom.job("maintenance")`` block from an operator's hold."""
CONTINUED = "_continued"
"""The label of a job that a program adopts and ends, so that no reconciliation may end it."""
RERUN = "rerun"
"""The value of `CONTINUED` if the next owner runs the same code again. Otherwise it is "yes"."""
CALL_ID = "_call_id"
"""The label that identifies the latest long call and its target, also after the call's end."""
ARRIVING = "_arriving"
"""The label for the target's name in the placement record, once the migration has claimed it."""
EVIDENCE = "_evidence"
"""The key for a hash of the latest long call's arguments, and what was observed before that call.

It is stored as a word of `_OWN`, and not as a label of its own.
"""

_SHARED = (CALL, SOURCE, TARGET, OWNER)
_PRIVATE = (SOURCE_ID, TARGET_ID, PLACED, SOURCE_STATE, EXCLUSIVE, CONTINUED, CALL_ID, ARRIVING)
_OWN = "_own"
"""The label with a checksum of each label in `_SHARED` that distjob has written."""
CALLERS_PHASE = "_own_phase"
"""The label with the job's phase, if the caller has set one that matches `_CALL_NAME`."""
_CALL_NAME = re.compile(r"virDomain[A-Z]\w*")
"""The phases that the libvirt wrapper sets."""
_DISPLACED = {key: f"{_OWN}_{key}" for key in _SHARED}


def is_tracked(labels: Mapping[str, str]) -> bool:
    """Return whether the libvirt wrapper or ``distjob run`` has written labels of this job."""
    return _OWN in labels or _is_tracked_without_checksums(labels)


def _is_tracked_without_checksums(labels: Mapping[str, str]) -> bool:
    """Return whether distjob has written labels of a stored job that lacks `_OWN`."""
    return _OWN not in labels and any(key in labels for key in (SOURCE_ID, PLACED, EXCLUSIVE))


def own_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels with which distjob describes libvirt's work, under their usual keys."""
    own = {key: labels[key] for key in _PRIVATE if key in labels}
    for word in labels.get(_OWN, "").split():
        if word.startswith(f"{EVIDENCE}="):
            own[EVIDENCE] = word.partition("=")[2]
    for key in _SHARED:
        if _DISPLACED[key] in labels:
            own[key] = labels[_DISPLACED[key]]
        elif _is_own(labels, key):
            own[key] = labels[key]
    return own


def with_own_labels(labels: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Return ``labels`` with ``own`` in place of their `own_labels`. The caller's are unchanged."""
    new = callers_labels(labels)
    checksums = []
    for key, value in own.items():
        if key == EVIDENCE:
            checksums.append(f"{key}={value}")
            continue
        if key in _SHARED and key not in new:
            checksums.append(_checksum(key, value))
        new[_DISPLACED[key] if key in new else key] = value
    return new | {_OWN: " ".join(sorted(checksums))}


def callers_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return ``labels`` without those that distjob writes."""
    hidden = {_OWN, CALLERS_PHASE, *_PRIVATE, *_DISPLACED.values()}
    hidden.update(key for key in _SHARED if _is_own(labels, key))
    return {key: value for key, value in labels.items() if key not in hidden}


def evidence_in(own: Mapping[str, str]) -> tuple[str, str]:
    """Return the two parts of `EVIDENCE`. A part that was not recorded is empty."""
    arguments, _, observed = own.get(EVIDENCE, "").partition("/")
    return arguments, observed


def has_call(labels: Mapping[str, str]) -> bool:
    """Return whether a libvirt call has begun under the job, and its work may still be running."""
    return CALL in own_labels(labels)


def without_last_call(more: msgspec.Raw) -> msgspec.Raw:
    """Return a ticket's extension data with which no new call counts as a repetition."""
    own = own_labels(labels := decode_labels(more))
    if CALL in own or CALL_ID not in own:
        return more
    kept = {key: value for key, value in own.items() if key not in (CALL_ID, EVIDENCE)}
    return with_labels(more, with_own_labels(labels, kept))


def callers_phase(labels: Mapping[str, str], phase: str) -> str:
    """Return the ``phase`` of a job with these labels, or "" if the libvirt wrapper has set it."""
    may_be_wrappers = is_tracked(labels) and _CALL_NAME.fullmatch(phase)
    return "" if may_be_wrappers and labels.get(CALLERS_PHASE) != phase else phase


def _with_callers_phase(more: msgspec.Raw, phase: str) -> msgspec.Raw:
    """Return a ticket's extension data, with labels for which `callers_phase` returns ``phase``."""
    labels = dict(decode_labels(more))
    mark = phase if _CALL_NAME.fullmatch(phase) else None
    if labels.pop(CALLERS_PHASE, None) == mark:
        return more
    return with_labels(more, labels | ({CALLERS_PHASE: mark} if mark else {}))


def amend_phase(
    job: AsyncHolder, more: msgspec.Raw | None, phase: str | None, call: str | None
) -> tuple[msgspec.Raw | None, str | None]:
    """Return the ticket's extension data and the phase to store. None leaves a value unchanged.

    ``call``, the name of a libvirt call, becomes the phase unless an owner has set one. The labels
    record which of the two the phase is; see `callers_phase`.
    """
    if phase is not None:
        more = _with_callers_phase(job.ticket.more if more is None else more, phase)
    elif more is not None:
        more = _with_callers_phase(more, decode_labels(job.ticket.more).get(CALLERS_PHASE, ""))
    if call is not None and not callers_phase(decode_labels(job.ticket.more), job.phase):
        phase = call
    return more, phase


def has_own_work(kind: AsyncJob | None, labels: Mapping[str, str], phase: str) -> bool:
    """Return whether a job's owner may have left work half done that libvirt knows nothing of.

    An example is the copy of a disk, on which the guest must not start.
    """
    return kind is AsyncJob.MAINTENANCE or bool(callers_phase(labels, phase))


def is_continued(job: JobStatus) -> bool:
    """Return whether a program is meant to end the job, so that no reconciliation may do that."""
    # A reconciliation that adopts a job records a call, so this one was adopted by a program.
    was_handed_over = job.adopted and not has_call(job.labels)
    is_marked = CONTINUED in job.labels or job.reservation is not None
    return is_marked or was_handed_over or not is_tracked(job.labels)


def _is_own(labels: Mapping[str, str], key: str) -> bool:
    if key not in labels:
        return False
    if _OWN in labels:
        return _checksum(key, labels[key]) in labels[_OWN].split()
    return _is_tracked_without_checksums(labels)


def _checksum(key: str, value: str) -> str:
    return f"{key}:{zlib.crc32(str(value).encode(errors='replace')):x}"
