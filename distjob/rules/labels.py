"""Labels: short texts that describe a job, such as the name of its domain.

They are stored as ``{"labels": {KEY: VALUE}}`` in the extension data (``more``) of a *ticket*, the
stored request for the job. Earlier releases preserve that data without reading it. A ticket without
labels has no extension data.

distjob keeps its own labels beside the caller's. Their keys begin with an underscore, except for
four that people and earlier releases read. If the caller uses one of these four, the caller's value
stays and distjob's gets another key. So distjob uses `own_labels` and `with_own_labels`.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping
from typing import Any, NoReturn

import msgspec

from distjob.rules.ticket import NO_EXTENSION

# The keys with which distjob's own commands and wrappers describe libvirt's work.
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
TWIN = "_twin"
"""The label for the other VM of a command that holds both a guest's name and the guest's UUID."""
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

It is stored as a word of `_OWN`. So an earlier release drops it when it records another call, and
does not count it among the caller's labels.
"""

_SHARED = (CALL, SOURCE, TARGET, OWNER)
_PRIVATE = (SOURCE_ID, TARGET_ID, PLACED, SOURCE_STATE, EXCLUSIVE, CONTINUED, CALL_ID, ARRIVING)
_OWN = "_own"
"""The label with a checksum of each label in `_SHARED` that distjob has written."""
CALLERS_PHASE = "_own_phase"
"""The label with the job's phase, if the caller has set one that matches `_CALL_NAME`."""
_CALL_NAME = re.compile(r"virDomain[A-Z]\w*")
"""The phases that the libvirt wrapper sets, in every release."""
_DISPLACED = {key: f"{_OWN}_{key}" for key in _SHARED}


class Labels(dict[str, str]):
    """A read-only and hashable dict, so that the statuses that contain it are hashable too."""

    __slots__ = ()

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[Any, ...]:
        return Labels, (dict(self),)

    def _refuse(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise TypeError("labels are read-only; copy them with dict(labels)")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse


NO_LABELS = Labels()


class _Extension(msgspec.Struct):
    labels: dict[str, str] = {}


_decoder = msgspec.json.Decoder(_Extension)


def as_label(text: str) -> str:
    """Return ``text`` as a label's value: at most 255 characters, all of them printable."""
    return "".join(char if char.isprintable() else "?" for char in text[:255])


def is_tracked(labels: Mapping[str, str]) -> bool:
    """Return whether the libvirt wrapper or ``distjob run`` has written labels of this job."""
    # Up to 0.4.0, they wrote no checksums.
    return any(key in labels for key in (_OWN, SOURCE_ID, PLACED, EXCLUSIVE))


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
    return _with_labels(more, with_own_labels(labels, kept))


def callers_phase(labels: Mapping[str, str], phase: str) -> str:
    """Return the ``phase`` of a job with these labels, or "" if the libvirt wrapper has set it."""
    may_be_wrappers = is_tracked(labels) and _CALL_NAME.fullmatch(phase)
    return "" if may_be_wrappers and labels.get(CALLERS_PHASE) != phase else phase


def with_callers_phase(more: msgspec.Raw, phase: str) -> msgspec.Raw:
    """Return a ticket's extension data, with labels for which `callers_phase` returns ``phase``."""
    labels = dict(decode_labels(more))
    mark = phase if _CALL_NAME.fullmatch(phase) else None
    if labels.pop(CALLERS_PHASE, None) == mark:
        return more
    return _with_labels(more, labels | ({CALLERS_PHASE: mark} if mark else {}))


def _is_own(labels: Mapping[str, str], key: str) -> bool:
    if key not in labels or not is_tracked(labels):
        return False
    return _OWN not in labels or _checksum(key, labels[key]) in labels[_OWN].split()


def _checksum(key: str, value: str) -> str:
    return f"{key}:{zlib.crc32(str(value).encode(errors='replace')):x}"


def encode_labels(labels: Mapping[str, str]) -> msgspec.Raw:
    """Return the extension data of a ticket with these labels."""
    if not labels:
        return NO_EXTENSION
    return msgspec.Raw(msgspec.json.encode(_Extension(dict(labels)), order="sorted"))


def copy_labels(source: msgspec.Raw, target: msgspec.Raw) -> msgspec.Raw:
    """Return the extension data ``target`` with the labels of ``source``, and no other field."""
    return _with_labels(target, labels) if (labels := decode_labels(source)) else target


def _with_labels(more: msgspec.Raw, labels: Mapping[str, str]) -> msgspec.Raw:
    fields = msgspec.json.decode(more, type=dict[str, msgspec.Raw]) if more else {}
    return msgspec.Raw(msgspec.json.encode({**fields, "labels": dict(labels)}, order="sorted"))


def decode_labels(more: msgspec.Raw) -> Labels:
    """Return the labels in a ticket's extension data. Data of any other shape has no labels."""
    if not more:
        return NO_LABELS
    try:
        return Labels(_decoder.decode(more).labels)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return NO_LABELS
