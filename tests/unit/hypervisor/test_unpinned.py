"""The command that ``setup`` and ``doctor --host`` print for a host without ``store_id``."""

from __future__ import annotations

import subprocess
import uuid

import pytest
from msgspec.structs import replace

from distjob.config import load
from distjob.hypervisor.doctor import describe_unpinned
from distjob.hypervisor.files import Tree
from distjob.hypervisor.settings import HostSettings
from distjob.hypervisor.unpinned import unpinned_warning

ID = str(uuid.UUID(int=1))


@pytest.mark.parametrize(
    "text",
    [
        "redis:\n  url: redis://store",
        "# store_id: later\n---\n  'redis': {url: redis://store}\n...\n",
        "\ufeffredis:\r\n  url: redis://store\r\n",
        '\n{"redis": {"url": "redis://store"}}',
    ],
    ids=["plain", "indented", "windows", "json"],
)
def test_command_adds_only_store_id_and_can_be_repeated(tmp_path, text):
    (file := tmp_path / "real.yaml").write_bytes(text.encode())
    file.chmod(0o640)
    (link := tmp_path / "the host's.yaml").symlink_to(file)
    expected = replace(load(file), store_id=ID)
    advice = unpinned_warning(ID, str(link), "distjob", Tree(tmp_path)).advice
    for _ in range(2):
        subprocess.run(["sh", "-ec", advice.partition("run: ")[2]], check=True)
        assert (load(file), file.stat().st_mode & 0o777) == (expected, 0o640)


@pytest.mark.parametrize("url", ["etcd://user:hunter2@store", "unix:///socket?password=hunter2"])
def test_advice_omits_the_password_of_a_url(tmp_path, url):
    advice = unpinned_warning(ID, url, "distjob", Tree(tmp_path)).advice
    assert (ID in advice, "hunter2" in advice) == (True, False)


def test_command_for_a_url_keeps_the_requested_lock_driver(tmp_path):
    finding = unpinned_warning(ID, "redis://store", "distjob", Tree(tmp_path), lock_driver=True)
    assert "libvirt setup --lock-driver " in finding.advice


def test_doctor_prints_no_command_that_moves_the_host_to_another_store():
    settings = HostSettings({"DISTJOB_CONFIG": "redis://store"})
    finding = describe_unpinned(settings, "redis://candidate", ID)
    assert (finding.level, ID in finding.advice, "setup" in finding.advice) == (
        "warning",
        True,
        False,
    )
