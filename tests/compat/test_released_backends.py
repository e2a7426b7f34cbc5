"""Backends that were written for 0.3.0 run unchanged on the current toolkit."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from compat.releases import RELEASES
from distjob import backend
from distjob.backend import StoreError, Threads, run_sync
from distjob.store import Missed
from distjob.testing.memory import MemoryServer, MemoryStore, MemoryStoreConnection

CONTRACT = """
import pytest

import distjob
import old_memory
from distjob.testing.contract import StoreContract
from distjob.testing.sync_adapter import OnLoop


class TestBlocking(StoreContract):
    @pytest.fixture
    def connect(self):
        server = old_memory.MemoryServer()
        return lambda: old_memory.MemoryStore(server)


class TestAsyncio(StoreContract):
    @pytest.fixture
    def connect(self):
        server = old_memory.MemoryServer()

        async def open_store():
            return old_memory.AsyncMemoryStore(server)

        return lambda: OnLoop(open_store)
"""


@pytest.mark.third_tier
def test_memory_backend_of_0_3_0_passes_the_store_contract(tmp_path: Path) -> None:
    release = RELEASES[2]
    if not release.is_in_clone():
        pytest.skip(f"this checkout lacks commit {release.commit}")
    (tree := tmp_path / "release").mkdir()
    release.check_out(tree)
    (tree / "distjob/testing/memory.py").rename(tmp_path / "old_memory.py")
    (tmp_path / "test_old.py").write_text(CONTRACT)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-x", "--disable-warnings", "test_old.py"],
        cwd=tmp_path,
        env={key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_old_keywords_and_attributes_of_an_error_set_the_new_ones() -> None:
    with pytest.deprecated_call(match="use distjob.backend.connection.StoreError"):
        from distjob.backend.source import Fault
    assert Fault is StoreError
    with pytest.deprecated_call():
        error = Fault("refused", made="unknown", unfit=True)
    assert (error.applied, error.permanent) == ("unknown", True)
    with pytest.deprecated_call(match="use applied"):
        error.made = "no"
    assert error.applied == "no"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_store_accepts_a_runtime_that_has_only_the_old_members() -> None:
    from distjob.backend.opened import Blocking, OpenStore

    threads = Threads()

    class Bell:
        ring, wait = threads.wakeup.set, threads.wakeup.wait

    class World:
        bell, kind = Bell(), "threads"
        check, monotonic, lock, close = (
            threads.check,
            threads.monotonic,
            threads.lock,
            threads.close,
        )

    source = MemoryStoreConnection(MemoryServer(), threads)
    store = Blocking(verbs=OpenStore(source=source, world=World(), ttl=30))
    session = store.open_session(30, "owner")
    store.interrupt()
    assert all(isinstance(event, Missed) for event in store.receive(session, 30))
    assert store.verbs.source is source
    assert run_sync(threads.aside(lambda: 7, lane="any")) == 7
    store.close()
    current = MemoryStore(MemoryServer())
    assert isinstance(current, Blocking)
    current.close()


@pytest.mark.parametrize(("module", "name"), [("sections", "Mistake"), ("world", "now")])
def test_star_import_includes_the_old_names(module: str, name: str) -> None:
    assert name in import_module(f"distjob.backend.{module}").__all__


def test_package_offers_its_listed_names_and_no_helpers() -> None:
    assert all(hasattr(backend, name) for name in backend.__all__)
    assert not hasattr(backend, "Inbox")
