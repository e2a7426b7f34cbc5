"""How often a writer tries while another has the file."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from distjob.config import load, open_backend
from distjob.sqlitefile import backoff
from distjob.sqlitefile.backoff import DELAY_PER_USER, FAST_DELAY, MIN_DELAY, sleep_before_retry
from distjob_sqlite.database import Database


@pytest.mark.parametrize(
    ("folder", "waited", "most", "first", "second"),
    [
        (".", 0.0, 5.0, MIN_DELAY, MIN_DELAY),
        (".", 3.0, 2.0, FAST_DELAY, FAST_DELAY + 100 * DELAY_PER_USER),
        (".", 4.99, 0.01, FAST_DELAY, 0.01),
        ("none that can be locked", 3.0, 2.0, FAST_DELAY, FAST_DELAY),
    ],
)
def test_of_those_who_have_waited_one_tries_often(
    tmp_path, monkeypatch, folder, waited, most, first, second
):
    file, slept = tmp_path / folder / "jobs.db", []

    def sleep(seconds):
        slept.append(seconds)
        if len(slept) == 1:
            sleep_before_retry(file, 100, waited, most)  # another, meanwhile

    monkeypatch.setattr(backoff, "time", SimpleNamespace(sleep=sleep))
    sleep_before_retry(file, 100, waited, most)
    sleep_before_retry(file, 100, waited, most)
    for seconds, longest in zip(slept, (first, second, first), strict=True):
        assert longest / 2 <= seconds <= longest


def test_the_threads_of_a_process_stand_in_line(tmp_path, monkeypatch):
    file, paused = tmp_path / "jobs.db", []
    monkeypatch.setattr(backoff, "sleep_before_retry", lambda *given: paused.append(given))

    def paused_before_try(steps):
        paused.clear()
        assert another.submit(next, steps).result()
        return bool(paused)

    with ThreadPoolExecutor(1) as another:
        behind, apart = (backoff.retries(one, 2, 3600.0) for one in (file, tmp_path / "other.db"))
        with closing(backoff.retries(file, 2, 3600.0)) as first:
            assert next(first)
            assert not paused_before_try(behind)  # it tries now and then, though the first is stuck
            assert not paused_before_try(behind)
            assert paused_before_try(apart)
        assert not paused_before_try(behind)  # the file was free a moment ago
        assert paused_before_try(behind)  # it is the first now


def test_who_was_interrupted_keeps_no_place_in_line(tmp_path, monkeypatch):
    file = tmp_path / "jobs.db"

    def interrupt():
        raise KeyboardInterrupt

    with closing(Database(file, 60.0)) as mine, closing(Database(file, 1.0)) as other:
        monkeypatch.setattr(
            backoff, "sleep_before_retry", lambda *_: setattr(mine, "_acquire", interrupt)
        )
        with other.transaction(), pytest.raises(KeyboardInterrupt) as kept, mine.transaction():
            pass
        del mine._acquire
        assert kept.traceback
        assert (os.getpid(), file) not in backoff._QUEUES


def test_the_sessions_are_counted_while_another_writes(tmp_path, monkeypatch):
    file, counted = tmp_path / "jobs.db", []

    def paused(_, users, *seconds):
        counted.append(users)
        writing.close()

    with (
        closing(open_backend(load({"sqlite": {"path": str(file)}}))) as store,
        closing(Database(file, 1.0)) as other,
        ExitStack() as writing,
    ):
        *_, me = (store.open_session(600.0, "one") for _ in range(7))
        monkeypatch.setattr(backoff, "sleep_before_retry", paused)
        writing.enter_context(other.transaction())
        assert store.keep_alive(me)
    assert counted == [7]
