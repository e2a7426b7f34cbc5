"""The contract accounts for every guarantee, and ranges need no methods for migration."""

from __future__ import annotations

import pytest

from distjob.ranges import AsyncRanges
from distjob.store import Guarantees
from distjob.testing.contract import StoreContract, claims
from distjob.testing.memory import MemoryServer, MemoryStore, MemoryStoreConnection


def test_every_guarantee_has_an_existing_test_or_a_reason():
    assert sorted([*claims.TESTED_BY, *claims.NOT_TESTED]) == sorted(Guarantees.__struct_fields__)
    assert [name for name in claims.TESTED_BY.values() if not hasattr(StoreContract, name)] == []


def test_guarantee_without_a_test_is_skipped_with_its_reason():
    with pytest.raises(
        pytest.skip.Exception, match="`durable_with` has no test: it is text for operators"
    ):
        StoreContract().test_guarantee_without_a_test_is_reported("durable_with")


def test_default_methods_for_stages_pass_the_contract(monkeypatch):
    for name in ("read_stage", "advance_stage"):
        monkeypatch.setattr(MemoryStoreConnection, name, getattr(AsyncRanges, name))
    store = MemoryStore(MemoryServer())
    StoreContract().test_new_namespace_has_ranges_and_its_stage_never_falls(store)
    store.close()
