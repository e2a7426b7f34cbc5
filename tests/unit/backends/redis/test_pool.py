"""The pool of blocking connections. Numbers stand for the connections."""

from __future__ import annotations

from distjob_redis.client.pool import MAX_CONNECTIONS, Pool


def take_all(pool):
    slots = [pool.add() for _ in range(MAX_CONNECTIONS)]
    for number in range(MAX_CONNECTIONS):
        pool.fill(slots[number], number + 1)
    assert pool.add() is None
    return slots


def test_slot_that_an_interrupted_call_has_lost_is_closed_and_replaced():
    closed = []
    pool = Pool(closed.append)
    slots = take_all(pool)
    del slots[0]
    assert pool.add().connection is None
    assert closed == [1]


def test_connection_that_is_dropped_while_in_use_is_not_used_again():
    closed = []
    pool = Pool(closed.append)
    slots = take_all(pool)
    pool.drop()
    pool.give_back(slots[0])
    assert (closed, pool.take(), pool.has_connection()) == ([1], None, False)


def test_suspect_connection_leaves_room_for_its_replacement():
    pool = Pool(lambda _: None)
    slots = take_all(pool)
    slots[0].is_suspect = True
    assert pool.add() is not None
