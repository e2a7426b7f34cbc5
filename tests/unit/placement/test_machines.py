"""A claim belongs to a machine, whichever machines have its name."""

from __future__ import annotations

import pytest

from distjob import WrongHost
from distjob._clients.internal import run_on_shard_of
from distjob.placement import index, protocol
from distjob.placement.host import Host
from distjob.placement.machines import Identity, differ
from distjob.placement.rules import Claim, Placement, Token

FIRST, CLONE = Identity("a", "board:1,os:1"), Identity("a", "board:2,os:1")
RENAMED = Identity("new", FIRST.machine, frozenset("a"))


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ("board:1,nic:1,nic:2,os:2", True),
        ("board:2,nic:1,nic:2,os:1", True),
        ("board:1,nic:3,os:1", True),
        ("board:1,nic:2,nic:3,os:1", False),
        ("os:1", False),
        ("", False),
    ],
)
def test_machines_differ_if_they_share_no_part_of_a_common_kind(other, expected):
    one = "board:1,nic:1,nic:2,os:1"
    assert differ(one, other) is differ(other, one) is expected


@pytest.mark.parametrize(
    ("owner", "second"), [(FIRST, CLONE), ("a", CLONE._replace(is_name_inherited=True))]
)
def test_machine_cannot_change_the_claim_of_another_with_its_name(client, owner, second):
    Host(client, owner).start("vm", "web")
    seen, clone = client.placement("vm"), Host(client, second)
    for incoming in False, True:
        with pytest.raises(WrongHost, match="another machine named 'a' claims guest 'web'"):
            clone.start("vm", "web", incoming=incoming)
    clone.confirm("vm", "web")
    clone.release("vm")
    assert not clone.release_if_unchanged(seen)
    assert client.placement("vm") == seen
    clone.start("other", "db")
    assert len(clone.namesakes(client.placements())) == 1


def test_renamed_machine_replaces_and_releases_its_claims(client):
    for vm in "restarted", "stopped", "running":
        Host(client, FIRST).start(vm, vm)
    host = Host(client, RENAMED)
    host.start("restarted", "restarted")
    host.release("stopped")
    found = {vm: one.hosts for vm, one in host.placements(()).items()}
    assert found == {"restarted": ("new",), "running": ("new",)}
    assert not run_on_shard_of(client, "running", lambda _: index.vms_of_host("a"))
    assert run_on_shard_of(client, "running", lambda _: index.vms_named("running"))


@pytest.mark.parametrize(
    ("owner", "daemon"),
    [(CLONE, "system"), ("a", "system"), (FIRST, "session"), (FIRST._replace(name="b"), "system")],
    ids=["clone", "older release", "other daemon", "container"],
)
def test_renamed_machine_takes_no_other_claim(client, owner, daemon):
    Host(client, owner, daemon).start("vm", "web")
    host = Host(client, RENAMED, "system")
    assert host.placements(()) == {}
    with pytest.raises(WrongHost):
        host.start("vm", "web")


@pytest.mark.parametrize(("own", "other"), [("a", "new"), ("new", "a")])
def test_rename_does_not_merge_the_claims_of_two_machines(own, other):
    both = Placement(vm="vm", claims=(Claim(own, 1, machine=FIRST.machine), Claim(other, 2)))
    assert RENAMED.renamed(both) == both


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (Token("a", "offer.1a"), Token("new", "offer.1a")),
        (Token("b", "accepted.1.a", ("a",)), Token("b", "accepted.1.new", ("new",))),
    ],
)
def test_token_follows_a_rename(before, after):
    claims = Claim("a", 1, machine=FIRST.machine), Claim("b", 2)
    new = RENAMED.renamed(Placement(vm="vm", claims=claims, token=before))
    assert (new.hosts, new.token) == (("new", "b"), after)


def test_release_of_a_dead_machine_skips_a_guest_that_its_successor_has_started(client):
    Host(client, FIRST).start("vm", "web")
    seen = client.placements()
    client.release_claim("vm", "a", powered_off=True)
    Host(client, CLONE).start("vm", "web")
    assert run_on_shard_of(client, "vm", lambda state: protocol.release_all(state, "a", seen)) == []
    assert client.placement("vm").hosts == ("a",)
