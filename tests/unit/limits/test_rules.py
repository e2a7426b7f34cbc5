"""The rules for a resource, and its stored form.

Each holder of a resource has a permit. A commit grants at most one permit; a waiter that the next
commit would grant is due.
"""

from __future__ import annotations

import itertools
import random
import zlib

import msgspec
import pytest

from distjob import RecordError
from distjob.limits.kind import RESOURCE
from distjob.limits.rules import (
    MAX_PERMITS,
    Permit,
    ResourceRecord,
    Terms,
    bind,
    configured_limit,
    encode_terms,
)
from distjob.rules import codec
from distjob.rules.eviction import clear
from distjob.rules.ticket import Left, Owner, Ticket, Verdict
from distjob.rules.wakeups import watched, woken

EXCLUSIVE, SHARED = Terms(), Terms(shared=True)
_versions = itertools.count(1)


def one_of(limit: int) -> Terms:
    return Terms(shared=True, limit=limit)


def ticket(name: str, terms: Terms) -> Ticket:
    """Return a ticket whose id, session and controller are all ``name``."""
    owner, more = Owner(name, "host", 1), encode_terms(terms, {})
    return Ticket(id=name, session=name, owner=owner, api="x", asked=0.0, more=more)


def committed(record: ResourceRecord) -> ResourceRecord:
    """Store the record and read it again."""
    version = next(_versions)
    stored = RESOURCE.decode("pool", version, RESOURCE.encode(record))
    assert record.idle or stored == record.at(version)
    return stored


def with_requests(record: ResourceRecord | None = None, **requests: Terms) -> ResourceRecord:
    record = record or ResourceRecord()
    for name, terms in requests.items():
        record = committed(record.request(ticket(name, terms), wall=0.0, wait=True)[1])
    return record


def names(record: ResourceRecord) -> tuple[str, str]:
    """Return the ids of the holders and of the waiters."""
    holders = "".join(holder.ticket.id for _, holder in record.holders())
    return holders, "".join(waiter.id for waiter in record.queue)


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        ([one_of(2)] * 3, ("ab", "c")),
        ([SHARED] * 3, ("abc", "")),
        ([EXCLUSIVE, SHARED], ("a", "b")),
        ([SHARED, EXCLUSIVE, SHARED], ("a", "bc")),
        ([one_of(2), one_of(5), SHARED], ("ab", "c")),
        ([one_of(5), one_of(5), one_of(2), one_of(5)], ("ab", "cd")),
    ],
)
def test_requests_are_admitted_in_order_up_to_the_smallest_limit(requests, expected) -> None:
    assert names(with_requests(**dict(zip("abcd", requests, strict=False)))) == expected


def test_a_resource_without_a_limit_has_the_maximum_number_of_permits() -> None:
    permits = tuple(Permit(ticket(str(n), SHARED), 0.0, token=1) for n in range(MAX_PERMITS))
    assert ResourceRecord(permits=permits[1:]).admits(ticket("a", SHARED))
    assert not ResourceRecord(permits=permits).admits(ticket("a", SHARED))


def test_each_commit_grants_one_permit_and_leaves_the_next_waiter_due() -> None:
    record = with_requests(a=EXCLUSIVE, b=SHARED, c=SHARED, d=EXCLUSIVE).end("a", wall=0.0)
    assert names(record) == names(record.promote(0.0)) == ("b", "cd")
    assert [waiter.id for waiter in record.due()] == ["c"]
    record = committed(record).promote(0.0)
    assert (names(record), record.due()) == (("bc", "d"), [])


def test_readers_start_when_the_writer_before_them_withdraws() -> None:
    record = with_requests(a=SHARED, b=EXCLUSIVE, c=SHARED)
    assert names(record.withdraw("b", wall=0.0)) == ("ac", "")


def test_the_first_waiter_watches_all_holders_and_is_woken_when_they_change() -> None:
    record = with_requests(a=SHARED, b=SHARED, c=SHARED, d=EXCLUSIVE, e=SHARED)
    assert (watched(record, 0), watched(record, 1)) == ({"a", "b", "c"}, {"d"})
    assert woken(record, record.end("a", wall=0.0), "a") == {"d"}


def test_a_pause_grants_nothing_but_lets_holders_and_waiters_come_and_go() -> None:
    paused = ResourceRecord().with_pause(paused=True)
    assert paused.request(ticket("a", SHARED), wall=0.0, wait=False) == (
        Verdict.BUSY,
        paused,
    )
    assert names(paused.request(ticket("a", SHARED), wall=0.0, wait=True)[1]) == ("", "a")
    record = with_requests(a=EXCLUSIVE, b=SHARED).with_pause(paused=True).end("a", wall=0.0)
    assert names(record) == ("", "b")
    assert names(record.with_pause(paused=False).promote(0.0)) == ("b", "")


@pytest.mark.parametrize("left", list(Left))
def test_a_bound_permit_stays_taken_without_its_owner(left: Left) -> None:
    record = with_requests(a=one_of(2), b=one_of(2), c=one_of(9), d=one_of(9))
    record = bind(record, "a", (("vm-1", "job"),))
    if left is Left.DETACHED:
        record = record.detach("a", wall=0.0)
    record = committed(committed(record.evict({"a", "b"}, wall=0.0)).promote(0.0))
    assert names(record) == ("ac", "d")
    assert (record.holder_of("a"), record.sessions()) == (None, {"c", "d"})
    assert f"for VM 'vm-1', {left}" in RESOURCE.timeout_text(
        "pool", record, record.queue[0], 1.0, 0.0, pause=""
    )
    assert names(clear(record, "a", wall=0.0)) == ("cd", "")


def test_a_timeout_names_five_holders_and_the_waiter_at_the_head_of_the_queue() -> None:
    record = with_requests(**dict.fromkeys("abcdefg", SHARED), w=EXCLUSIVE, r=SHARED)
    text = RESOURCE.timeout_text("pool", record, record.queue[1], 3.0, 2.0, pause="")
    assert text.startswith(
        "resource 'pool': the shared request timed out after 3.0 s;"
        " held by a (host, pid 1), shared for 2.0 s, api x, token "
    )
    assert text.count("(host, pid 1), shared") == 5
    assert text.endswith("held by 2 more; the first waiter is w (host, pid 1), exclusive, api x")


@pytest.mark.parametrize("seed", range(5))
def test_random_changes_keep_the_limits_the_order_and_distinct_tokens(seed: int) -> None:
    choose = random.Random(seed).choice
    capacities = {EXCLUSIVE: 1, one_of(2): 2, one_of(3): 3, SHARED: MAX_PERMITS}
    record, capacity_of, tokens, most = ResourceRecord(), {}, {}, 0
    for number in range(400):
        record = record.promote(0.0)
        if choose([True, False]) or not record.count():
            terms = choose(list(capacities))
            capacity_of[str(number)] = capacities[terms]
            record = record.request(ticket(str(number), terms), wall=0.0, wait=True)[1]
        else:
            name = choose(sorted(record.sessions()))
            record = choose([record.drop(name, wall=0.0), record.evict({name}, wall=0.0)])
        record = committed(record)
        held = {holder.ticket.id: holder.token for holder in record.owners()}
        assert all(len(held) <= capacity_of[name] for name in held)
        assert all(int(name) < int(waiter.id) for name in held for waiter in record.queue)
        tokens, most = tokens | held, max(most, len(held))
    assert list(tokens.values()) == sorted(set(tokens.values()))
    assert most >= 3


def test_the_smallest_matching_pattern_gives_the_limit() -> None:
    limits = {"*/out": 2, "host-a/*": 3, "[::1]/in": 4}
    found = [configured_limit(limits, name) for name in ("host-a/out", "host-a/in", "[::1]/in")]
    assert found == [2, 3, 4]
    assert configured_limit(limits, "HOST-A/in") is None


def test_the_stored_form_is_an_idle_vm_for_any_other_key() -> None:
    value = RESOURCE.encode(with_requests(a=EXCLUSIVE, b=SHARED))
    assert codec.decode("vm", next(_versions), value).idle


def test_extension_data_of_a_newer_release_is_preserved() -> None:
    record = msgspec.structs.replace(with_requests(a=SHARED), more=msgspec.Raw(b'{"new":1}'))
    assert bytes(with_requests(record, b=SHARED).more) == b'{"new":1}'


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b'"limit":2', b'"limit":2,"weight":3', "data from a newer version"),
        (b'"places"', b'"spare":1,"places"', "data from a newer version"),
        (b'"limit":2', b'"limit":-2', "a limit is out of range"),
        (b'"id":"b"', b'"id":"a"', "a ticket occurs twice"),
        (b'"token":', b'"token":9999999', "a token is larger than the record's version"),
    ],
)
def test_a_record_that_the_rules_cannot_produce_is_refused(old, new, message) -> None:
    body = RESOURCE.encode(with_requests(a=one_of(2), b=one_of(2))).split(b" ", 2)[2]
    body = body.replace(old, new)
    with pytest.raises(RecordError, match=f"^resource 'pool': .*{message}"):
        RESOURCE.decode("pool", next(_versions), b"distjob/2 %08x %b" % (zlib.crc32(body), body))
