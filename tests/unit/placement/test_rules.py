"""The rules that admit a host, and the stored form of a placement.

A placement has a claim for each host that runs the VM. ``on("a", "b")`` has claims of hosts a and
b. It is stored under a reserved name: a key of 256 bytes, one more than a VM's name may have.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob import BadRequest, Claim, Placement
from distjob.placement import rules
from distjob.rules import codec


def on(*hosts: str) -> Placement:
    return Placement(vm="vm", name="web", claims=tuple(Claim(host, 1.0) for host in hosts))


@pytest.mark.parametrize(
    ("before", "incoming", "after"),
    [
        ("", False, "b"),
        ("b", False, "b"),
        ("a", False, None),
        ("ab", False, None),
        ("", True, "b"),
        ("a", True, "ab"),
        ("ab", True, "ab"),
        ("ac", True, None),
    ],
)
def test_only_a_live_migration_admits_a_second_host(before, incoming, after) -> None:
    new = rules.start(on(*before), "b", "web", 2.0, incoming=incoming)
    assert (new and "".join(new.hosts)) == after
    assert not (new and new.duplicated)


def test_a_migration_becomes_a_duplicate_when_both_hosts_deny_it() -> None:
    migration = rules.start(on("a"), "b", "web", 2.0, incoming=True)
    assert rules.confirm(migration, "a", "web", 3.0) == migration
    denied_by_a = rules.confirm(migration, "a", "web", 3.0, migrating=False)
    assert not denied_by_a.duplicated
    assert rules.confirm(denied_by_a, "b", "web", 3.0, migrating=False).duplicated


def test_a_release_ends_the_migration_and_keeps_the_other_claim() -> None:
    migration = rules.start(on("a"), "b", "web", 2.0, incoming=True)
    assert rules.release(migration, "b") == on("a")
    assert rules.release(migration, "c") is None


def test_a_stored_placement_is_an_idle_job_record() -> None:
    value = rules.encode(on("a", "b"))
    assert codec.decode("vm", 7, value).idle
    assert rules.decode("vm", 7, value).claims == on("a", "b").claims


@given(st.text(st.sampled_from("é:.a\0"), min_size=1, max_size=122))
def test_each_vm_has_its_own_reserved_name(vm: str) -> None:
    key = rules.key_of(vm).stored
    assert (len(key.encode()), rules.vm_of(key)) == (256, vm)
    assert rules.vm_of(key[:-1]) is None


def test_a_name_that_does_not_fit_in_a_reserved_name_is_refused() -> None:
    with pytest.raises(BadRequest, match="the limit for a placement is 245"):
        rules.key_of("x" * 246)
