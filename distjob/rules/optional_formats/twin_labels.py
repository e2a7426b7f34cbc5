"""The labels that join the two jobs of a command that holds a guest's name and the guest's UUID.

These jobs are *twins*. The *main job* is the one whose fence a command gets, so that an adopter
gets a newer fence for the same VM. It is on the UUID, unless the name may mean another VM.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from distjob._util.names import canonical_uuid, is_misspelled_uuid
from distjob.rules.labels import as_label, decode_labels, with_labels

if TYPE_CHECKING:
    import msgspec

TWIN = "_twin"
"""The label for the VM of the twin; see `twin_label`."""
_PAIR = "_twin_id"
"""The label that tells the twins of two commands apart. Stored jobs can lack it."""
_ROLE = "_twin_role"
"""The label that is "main" or "twin". If stored jobs lack it, the main job is on the UUID."""
_EXACT_NAME = "_twin_name"
"""The label of the UUID's job for a name that `TWIN` cannot hold.

Each byte of the name is stored as one letter from U+0100 on, so that every name fits in a label.
"""


def labels_of_twins(
    name: str, uuid: str, pair: str, *, main: str
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the labels of the jobs on ``name`` and on ``uuid``. ``pair`` is a unique id."""
    on_name, on_uuid = (
        {TWIN: twin_label(other), _PAIR: pair, _ROLE: "twin" if other == main else "main"}
        for other in (uuid, name)
    )
    if twin_in(on_uuid) != name:
        on_uuid[_EXACT_NAME] = "".join(chr(0x100 + byte) for byte in name.encode())
    return on_name, on_uuid


def twin_label(vm: str) -> str:
    """Return the label that refers to ``vm``. A line break beside a UUID is percent-encoded."""
    return as_label(quote(vm) if canonical_uuid(vm) and not vm.isprintable() else vm)


def twin_in(labels: Mapping[str, str]) -> str:
    """Return the VM of the twin of the job with these ``labels``, or ""."""
    if exact := labels.get(_EXACT_NAME):
        return bytes(ord(letter) & 0xFF for letter in exact).decode(errors="replace")
    label = labels.get(TWIN, "")
    return unquote(label) if is_misspelled_uuid(unquote(label)) else label


def main_vm_in(labels: Mapping[str, str]) -> str:
    """Return the VM of the main job if these are the labels of its twin, or else ""."""
    if role := labels.get(_ROLE):
        return twin_in(labels) if role == "twin" else ""
    label = labels.get(TWIN, "")
    return label if canonical_uuid(label) == label else ""


def is_twin(vm: str, labels: Mapping[str, str], other: Mapping[str, str]) -> bool:
    """Return whether a job of the twin's VM, with the labels ``other``, belongs to a job of ``vm``.

    The job of a later command with the same name does not.
    """
    return other.get(TWIN) == twin_label(vm) and other.get(_PAIR) == labels.get(_PAIR)


def keep_twin(old: msgspec.Raw, new: msgspec.Raw) -> msgspec.Raw:
    """Return the extension data ``new``, with the labels of ``old`` that refer to a twin."""
    labels = decode_labels(old)
    kept = {key: labels[key] for key in (TWIN, _PAIR, _ROLE, _EXACT_NAME) if key in labels}
    return with_labels(new, decode_labels(new) | kept) if kept else new
