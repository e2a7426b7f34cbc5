"""Reserved names: store keys that cannot collide with a VM's name or with each other."""

from __future__ import annotations

import pytest

from distjob._util.keys import HISTORIES, PLACEMENTS, RESOURCES, KeySpace, describe_key
from distjob.limits.kind import RESOURCE
from distjob.rules.keys import Key
from distjob.rules.vm import SWEEPER, VM

NAMES = [
    name
    for size in (2, 3, *range(244, 256))
    for name in ("x" * size, "." * size, ":" * size, "é" + "." * (size - 2))
]


@pytest.mark.parametrize("space", [RESOURCES, HISTORIES])
def test_every_name_has_its_own_key_of_256_bytes(space: KeySpace) -> None:
    keys = [space.key_of(name) for name in NAMES]
    assert {len(key.encode()) for key in keys} == {256}
    assert [space.name_of(key) for key in keys] == NAMES


@pytest.mark.parametrize("space", [RESOURCES, HISTORIES, PLACEMENTS])
def test_keys_of_other_kinds_and_vm_names_are_not_recognized(space: KeySpace) -> None:
    others = [kind.key_of(name) for kind in {RESOURCES, HISTORIES} - {space} for name in NAMES]
    for key in (*others, SWEEPER.stored, f"{space.prefix}a:...", "0" * 255):
        assert space.name_of(key) is None


def test_keys_keep_their_stored_form() -> None:
    assert RESOURCES.key_of("pool") == "resource:pool:".ljust(256, ".")
    assert RESOURCES.key_of("x" * 253) == "2" + "x" * 253 + ".."
    assert HISTORIES.key_of("x" * 255) == "A" + "x" * 255


def test_messages_use_the_name_instead_of_the_key() -> None:
    for kind, text in ((RESOURCE, "resource 'pool'"), (VM, "VM 'pool'")):
        key = Key(kind, "pool")
        assert (str(key), describe_key(key.stored), key.fields["vm"]) == (text, text, "pool")
