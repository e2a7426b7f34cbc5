"""Every claim has its index entries, and no entry outlasts a repair."""

from __future__ import annotations

from distjob.placement import index, tokens
from distjob.placement.host import Host
from support.store_requests import before_request, intercepted


def test_claim_that_a_resume_adds_is_listed(client):
    options = {"role": tokens.Role.PAUSED, "presented": "", "new_id": "id"}
    Host(client, "a")._update("vm", lambda old: tokens.take(old, "a", "web", 0.0, **options))
    assert client.placements(host="a")


def test_confirmed_claim_gets_its_lost_entry_back(server, client):
    Host(client, "a").start("vm", "web")
    server._ranges[index._host_range("a")].clear()
    Host(client, "a").confirm("vm", "web")
    assert client.placements(host="a")


def test_start_whose_reservation_meets_a_short_lived_claim_is_listed(client, other):
    rivals = [Host(other, "b")]

    def around(send, name, *_):
        if name != "commit_range" or not rivals:
            return send()
        rivals[0].start("vm", "web")
        reply = send()
        rivals.pop().release("vm")
        return reply

    with intercepted(client, around):
        Host(client, "a").start("vm", "web")
    assert client.placements(host="a")


def test_repair_finishes_a_cleanup_that_has_met_a_conflict(server, client, other):
    a, b = Host(client, "a"), Host(other, "b")
    a.start("vm", "web")
    with before_request(client, lambda: b.start("same name", "web"), "commit_range", "names"):
        a.release("vm")
    a.repair_index(client.placements())
    b.release("same name")
    assert not any(server._ranges.values())


def test_concurrent_releases_of_both_hosts_leave_no_entry(server, client, other):
    a, b = Host(client, "a"), Host(other, "b")
    a.start("vm", "web")
    b.start("vm", "web", incoming=True)
    with before_request(client, lambda: b.release("vm"), "read_range", index._host_range("b")):
        a.release("vm")
    assert not any(server._ranges.values())
