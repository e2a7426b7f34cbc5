"""The checks of ``distjob libvirt setup`` that need no host."""

from __future__ import annotations

import uuid

import pytest

from distjob import ConfigError
from distjob.config import load
from distjob.hypervisor.setup import Setup, may_be_private


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("redis://localhost", True),
        ("redis://user:secret@[::1]:6379/0", True),
        ("unix:///run/redis.sock", True),
        ("redis://localhost:secret@store", False),
        ({"redis": {"url": "redis://127.0.0.1"}, "store_id": str(uuid.UUID(int=1))}, False),
        ({"redis": {"sentinel": {"hosts": ["localhost", "store"]}}}, False),
        ({"redis": {"cluster": {"hosts": ["127.0.0.1:7000"]}}}, True),
        ({"etcd": {"endpoints": ["http://127.0.0.1:2379"]}}, True),
        ({"etcd": {"endpoints": ["localhost:2379", "store:2379"]}}, False),
        ({"zookeeper": {"hosts": "localhost:1,127.0.0.1:2/chroot"}}, True),
        ({"zookeeper": {"hosts": "store"}}, False),
    ],
)
def test_a_store_on_loopback_counts_as_shared_only_with_an_identity(settings, expected) -> None:
    assert may_be_private(load(settings)) is expected


@pytest.mark.parametrize(
    ("path", "text", "error"),
    [
        ("distjob/distjob.yaml", "backend: memory", "other hosts cannot see the claims"),
        ("libvirt/hooks/distjob.conf", "DISTJOB_HOOK_PLACEMENT=no", "the lock driver needs"),
        ("libvirt/qemu.conf", 'lock_manager = "sanlock"', "selects the lock manager 'sanlock'"),
    ],
)
def test_a_host_that_would_be_unprotected_is_refused(tmp_path, monkeypatch, path, text, error):
    monkeypatch.delenv("DISTJOB_CONFIG", raising=False)
    (file := tmp_path / "etc" / path).parent.mkdir(parents=True)
    file.write_text(text)
    with pytest.raises(ConfigError, match=error):
        Setup(tmp_path, print, dry_run=True).install(None, lock_driver=True)
