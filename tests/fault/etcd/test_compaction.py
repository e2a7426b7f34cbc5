"""``distjob doctor`` reports missing compaction while most of the quota is still free."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

import pytest

from distjob._util.clock import wall
from distjob.testing.contract import committed
from distjob_etcd import EtcdSettings, doctor
from support.backends.etcd import connection_of, open_etcd
from support.wait import until

QUOTA = 10_000_000


@pytest.fixture
def start(spawn_etcd, monkeypatch):
    """Yield ``start(*flags)``, which returns a new server with a small quota, and a store on it."""
    monkeypatch.setattr(doctor, "_DEFAULT_QUOTA", QUOTA)
    monkeypatch.setattr(doctor, "_LONG_HISTORY", 30)
    with contextlib.ExitStack() as closing:

        def start(*flags):
            node = spawn_etcd(f"--quota-backend-bytes={QUOTA}", *flags)
            store = open_etcd(EtcdSettings(endpoints=(node.address,), timeout=20.0), "ns", 600.0)
            closing.callback(store.close)
            return node, store

        yield start


def fill(store, percent):
    session = store.open_session(600.0, "me")
    for _ in range(percent):
        committed(store, "vm", b"x" * (QUOTA // 100), session)


def finding(store, *, hours):
    """Return the finding about compaction, as of ``hours`` from now."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(doctor, "wall", lambda: wall() + 3600 * hours)
        [found] = [
            each for each in doctor.examine(store) if re.match("etcd (has|keeps)", each.what)
        ]
    return f"{found.level}: {found.what}"


def test_server_that_never_compacts_is_reported_unless_it_is_new_or_quiet(start):
    _, store = start()
    assert finding(store, hours=100) == "ok: etcd has not compacted its history yet"
    fill(store, 5)
    until(lambda: finding(store, hours=4).startswith("warning: etcd has never compacted"))
    assert finding(store, hours=1) == "ok: etcd has not compacted its history yet"


def test_server_that_has_stopped_compacting_is_reported(start):
    node, store = start()
    node.cli("compact", str(connection_of(store).cluster.revision))
    fill(store, 35)
    until(lambda: finding(store, hours=0).startswith("warning: etcd keeps over 30 revisions"))


def test_server_with_auto_compaction_gets_no_warning(start):
    _, store = start("--auto-compaction-retention=1s")
    session = store.open_session(600.0, "me")
    for number in range(35):  # live data, which no compaction frees
        committed(store, f"vm-{number}", b"x" * (QUOTA // 100), session)
    until(lambda: finding(store, hours=100) == "ok: etcd has compacted its history")


@pytest.mark.parametrize("name", ["compose.yaml", "cluster.compose.yaml"])
def test_compose_file_turns_on_compaction(name):
    text = (Path(__file__).parents[3] / "deploy/etcd" / name).read_text(encoding="utf-8")
    assert re.search(r"(?i)auto.compaction.retention(=|: )1h", text)
