"""The pool of blocking connections. Numbers stand for the connections."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from distjob_redis.client.pool import MAX_CONNECTIONS, Pool
from support.wait import until


def take_all(pool):
    slots = [pool.take(0) for _ in range(MAX_CONNECTIONS)]
    for number in range(MAX_CONNECTIONS):
        pool.fill(slots[number], number + 1)
    assert pool.take(0) is None
    return slots


def test_slot_that_an_interrupted_call_has_lost_is_closed_and_replaced():
    closed = []
    pool = Pool(closed.append)
    slots = take_all(pool)
    del slots[0]
    assert pool.take(0).connection is None
    assert closed == [1]


def test_waiters_are_served_in_order_and_before_a_new_caller():
    pool = Pool(lambda _: None)
    slots = take_all(pool)
    with ThreadPoolExecutor() as threads:
        first = threads.submit(pool.take, 60)
        until(lambda: len(pool._waiters) == 1)
        second = threads.submit(pool.take, 60)
        until(lambda: len(pool._waiters) == 2)
        pool.give_back(slots[0])
        assert pool.take(0) is None
        pool.remove(slots[1])
        assert (first.result().connection, second.result().connection) == (1, None)
