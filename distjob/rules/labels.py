"""Labels: short texts that describe a job, such as the name of its domain.

They are stored as ``{"labels": {KEY: VALUE}}`` in the extension data (``more``) of a *ticket*, the
stored request for the job. A ticket without labels does not have this key.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

import msgspec

from distjob.rules.ticket import NO_EXTENSION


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


def encode_labels(labels: Mapping[str, str]) -> msgspec.Raw:
    """Return the extension data of a ticket with these labels."""
    if not labels:
        return NO_EXTENSION
    return msgspec.Raw(msgspec.json.encode(_Extension(dict(labels)), order="sorted"))


def copy_labels(source: msgspec.Raw, target: msgspec.Raw) -> msgspec.Raw:
    """Return the extension data ``target`` with the labels of ``source``, and no other field."""
    return with_labels(target, labels) if (labels := decode_labels(source)) else target


def with_labels(more: msgspec.Raw, labels: Mapping[str, str]) -> msgspec.Raw:
    """Return the extension data ``more`` with ``labels`` in place of its labels."""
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
