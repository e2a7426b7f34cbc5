"""``distjob migrate`` on two real daemons, one of which has the hook and the code of 0.3.0."""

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
    """Stops a migration after it has locked out older releases."""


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
    of_new, of_old = guest_xml("web-1"), guest_xml("web-2")
    on_new, copy_on_old = new.conn.defineXML(of_new), old.conn.defineXML(of_new)
    on_old, copy_on_new = old.conn.defineXML(of_old), new.conn.defineXML(of_old)

    with old.running(RELEASE):
        on_old.create()  # first, so that 0.3.0 creates the namespace
        for guest in (on_new, copy_on_new):
            assert "run 'distjob migrate'" in refusal(guest)

        with open_shards(load(store)) as shards, pytest.raises(Interrupted):
            migrate(shards, interrupt)
        assert "a migration is unfinished" in invoke("doctor", "--config", config).stdout
        assert "run 'distjob migrate'" in refusal(copy_on_new)
        assert "has format" in refusal(copy_on_old)

        result = invoke("migrate", "--config", config)
        assert (result.exit_code, "migrated 1 placements" in result.stdout) == (0, True)
        on_new.create()
        assert f"is on host {old.name!r}" in refusal(copy_on_new)
        assert "has format" in refusal(copy_on_old)
        assert (on_new.isActive(), on_old.isActive()) == (1, 1)
        on_old.destroy()  # the old hook can no longer release its claim

    assert f"is on host {new.name!r}" in refusal(copy_on_old)
    assert old.sync().stdout == f"released 'web-2' ({on_old.UUIDString()})\n"
    copy_on_new.create()
