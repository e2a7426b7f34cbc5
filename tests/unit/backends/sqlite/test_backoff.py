"""The backoff of a writer while another connection holds the write lock.

In ``sleep_before_retry`` and ``retries``, the number after the path counts the clients of the file.
"""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from distjob._util.sqlitefile import backoff
from distjob._util.sqlitefile.backoff import (
    DELAY_PER_USER,
    FAST_DELAY,
    MIN_DELAY,
    sleep_before_retry,
)
from distjob.config import load, open_backend
from distjob_sqlite.database import Database
from support.sqlite_files import transaction


@pytest.mark.parametrize(
    ("folder", "waited", "limit", "first", "second"),
    [
        (".", 0.0, 5.0, MIN_DELAY, MIN_DELAY),
        (".", 3.0, 2.0, FAST_DELAY, FAST_DELAY + 100 * DELAY_PER_USER),
        (".", 4.99, 0.01, FAST_DELAY, 0.01),
        ("none that can be locked", 3.0, 2.0, FAST_DELAY, FAST_DELAY),
    ],
)
def test_only_one_waiter_at_a_time_retries_quickly(
    tmp_path, monkeypatch, folder, waited, limit, first, second
):
    file, slept = tmp_path / folder / "jobs.db", []

    def sleep(seconds):
        slept.append(seconds)
        if len(slept) == 1:
            sleep_before_retry(file, 100, waited, limit)  # a second, concurrent waiter

    monkeypatch.setattr(backoff, "time", SimpleNamespace(sleep=sleep))
    sleep_before_retry(file, 100, waited, limit)
    sleep_before_retry(file, 100, waited, limit)
    for seconds, longest in zip(slept, (first, second, first), strict=True):
        assert longest / 2 <= seconds <= longest


def test_threads_of_one_process_queue_for_each_file(tmp_path, monkeypatch):
    file, paused = tmp_path / "jobs.db", []
    monkeypatch.setattr(backoff, "sleep_before_retry", lambda *args: paused.append(args))
    monkeypatch.setattr(backoff, "QUEUED_DELAY", 0.01)

    def slept_before_retry(steps):
        paused.clear()
        assert executor.submit(next, steps).result()
        return bool(paused)

    with ThreadPoolExecutor(1) as executor:
        queued, unrelated = (
            backoff.retries(path, 2, 3600.0) for path in (file, tmp_path / "other.db")
        )
        with closing(backoff.retries(file, 2, 3600.0)) as first:
            assert next(first)
            assert not slept_before_retry(queued)  # it retries even if the first thread stalls
            assert not slept_before_retry(queued)
            assert slept_before_retry(unrelated)
        assert not slept_before_retry(queued)  # the file was probably just free
        assert slept_before_retry(queued)  # it is now first in the queue


@pytest.mark.parametrize("users", [1, 5, 1000])
@pytest.mark.parametrize(("timeout", "shortest", "longest"), [(30.0, 1.0, 2.0), (0.5, 0.0, 0.5)])
def test_queued_thread_retries_rarely_but_within_its_timeout(
    tmp_path, monkeypatch, users, timeout, shortest, longest
):
    file, queue = tmp_path / "jobs.db", Mock(**{"acquire.return_value": False})
    monkeypatch.setitem(backoff._QUEUES, (os.getpid(), file), queue)
    monkeypatch.setattr(backoff, "clock", SimpleNamespace(monotonic=lambda: 0.0))
    with closing(backoff.retries(file, users, timeout)) as queued:
        assert next(queued)
    assert shortest <= queue.acquire.call_args.kwargs["timeout"] <= longest


def test_interrupted_waiter_leaves_the_queue(tmp_path, monkeypatch):
    file = tmp_path / "jobs.db"

    def interrupt(*_):
        raise KeyboardInterrupt

    with closing(Database(file, 60.0)) as waiter, closing(Database(file, 1.0)) as other:
        monkeypatch.setattr(
            backoff, "sleep_before_retry", lambda *_: setattr(waiter, "_acquire", interrupt)
        )
        with transaction(other), pytest.raises(KeyboardInterrupt) as caught, transaction(waiter):
            pass
        del waiter._acquire
        assert caught.traceback
        assert (os.getpid(), file) not in backoff._QUEUES


def test_backoff_gets_the_session_count_while_another_connection_writes(tmp_path, monkeypatch):
    file, count_requests = tmp_path / "jobs.db", []

    def paused(_, users, *seconds):
        count_requests.append(users)
        writing.close()

    with (
        closing(open_backend(load({"sqlite": {"path": str(file)}}))) as store,
        closing(Database(file, 1.0)) as other,
        ExitStack() as writing,
    ):
        *_, session = (store.open_session(600.0, "one") for _ in range(7))
        monkeypatch.setattr(backoff, "sleep_before_retry", paused)
        writing.enter_context(transaction(other))
        assert store.keep_alive(session)
    assert count_requests == [7]
