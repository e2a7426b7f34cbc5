"""Controllers of 0.4.0 beside the lock driver's token, which that release does not know."""

from __future__ import annotations

from functools import partial

import pytest

import distjob
from compat.data.stores import STORES
from compat.data.support import OldController
from compat.releases import RELEASES
from distjob.placement import tokens
from distjob.placement.host import Host
from support.fixtures.stores import settings_of


@pytest.fixture(scope="module")
def old_tree(tmp_path_factory):
    [release] = (each for each in RELEASES if each.version == "0.4.0")
    if not release.is_in_clone():
        pytest.skip("needs the git history")
    release.check_out(root := tmp_path_factory.mktemp("release"))
    return root


def resume(client, host):
    take = partial(tokens.take, role=tokens.Role.RECEIVED, presented="a", new_id=host)
    Host(client, host)._update("vm", lambda old: take(old, host, "web", 0.0))


@pytest.mark.parametrize(
    "store",
    [one if one == "sqlite" else pytest.param(one, marks=pytest.mark.third_tier) for one in STORES],
)
def test_old_controller_keeps_a_token_until_it_releases_a_dead_host(
    store, old_tree, request, tmp_path, fresh_namespace, start
):
    settings = settings_of(store, request, tmp_path, fresh_namespace) | {"session": {"ttl": 30}}
    with distjob.connect(settings) as client:
        resume(client, "a")
        Host(client, "b").start("vm", "web", incoming=True)
        resume(client, "b")
        before = client.placement("vm")

        old = OldController(start, old_tree, settings, tmp_path / "guard.db")
        assert old.call("connect") is None
        assert old.call("placements") == {"web": ["a", "b"]}
        assert old.call("try_begin vm") is True
        assert client.placement("vm") == before
        with pytest.raises(distjob.WrongHost, match="is outdated"):
            resume(client, "a")

        assert old.call("release_claim vm b") is True
        resume(client, "a")
        assert old.call("placements") == {"web": ["a"]}
