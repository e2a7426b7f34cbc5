"""``distjob migrate`` on two real daemons, one of which has a guest that 0.3.0 has claimed."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from compat.releases import WITH_FEATURES
from distjob.config import load
from distjob.migrations.move import migrate, open_shards
from support.cli import invoke
from support.fixtures.hosts import guest_xml
from support.fixtures.stores import plain_settings_of
from support.servers import require_libvirt

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(600)]
RELEASE = WITH_FEATURES[0]


class Interrupted(Exception):
    """Stops a migration after its first step."""


def interrupt(_done: int, _total: int) -> None:
    raise Interrupted


def refusal(guest: Any) -> str:
    """Assert that the hook refuses to start ``guest``, and return libvirt's message."""
    with pytest.raises(require_libvirt().libvirtError, match="Hook script") as caught:
        guest.create()
    assert not guest.isActive()
    return str(caught.value)


@pytest.fixture
def store(hooked_hosts, request, tmp_path, fresh_namespace) -> Iterator[dict[str, Any]]:
    if not RELEASE.is_in_clone():
        pytest.skip("needs the git history")
    store = plain_settings_of("redis", request, tmp_path, fresh_namespace) | {
        "session": {"ttl": 60}
    }
    for host in hooked_hosts:
        host.configure(store)
    yield store
    for host in hooked_hosts:
        host.remove_guests()


def test_no_second_copy_starts_before_during_or_after_the_migration(
    hooked_hosts, store, tmp_path
) -> None:
    new, old = hooked_hosts
    (config := tmp_path / "distjob.yaml").write_text(json.dumps(store))
    xml = guest_xml("web-1")
    guest, copy = old.conn.defineXML(xml), new.conn.defineXML(xml)
    with old.running(RELEASE):
        guest.create()  # first, so that 0.3.0 creates the namespace
    assert "run 'distjob migrate'" in refusal(copy)

    with open_shards(load(store)) as shards, pytest.raises(Interrupted):
        migrate(shards, interrupt)
    assert "a migration is unfinished" in invoke("doctor", "--config", config).stdout
    assert "run 'distjob migrate'" in refusal(copy)

    result = invoke("migrate", "--config", config)
    assert (result.exit_code, "migrated 1 placements" in result.stdout) == (0, True)
    assert f"is on host {old.name!r}" in refusal(copy)
    guest.destroy()
    copy.create()
