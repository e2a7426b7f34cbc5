"""How often a writer tries while another has the file."""

from __future__ import annotations

from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from distjob.config import load, open_backend
from distjob.files import pauses, sqlite
from distjob.files.pauses import EACH, SHORT, SHORTEST, pause
from distjob_sqlite.database import Database


@pytest.mark.parametrize(
    ("folder", "waited", "most", "first", "second"),
    [
        (".", 0.0, 5.0, SHORTEST, SHORTEST),
        (".", 3.0, 2.0, SHORT, SHORT + 100 * EACH),
        (".", 4.99, 0.01, SHORT, 0.01),
        ("none that can be locked", 3.0, 2.0, SHORT, SHORT),
    ],
)
def test_of_those_who_have_waited_one_tries_often(
    tmp_path, monkeypatch, folder, waited, most, first, second
):
    file, slept = tmp_path / folder / "jobs.db", []

    def sleep(seconds):
        slept.append(seconds)
        if len(slept) == 1:
            pause(file, 100, waited, most)  # another, meanwhile

    monkeypatch.setattr(pauses, "time", SimpleNamespace(sleep=sleep))
    pause(file, 100, waited, most)
    pause(file, 100, waited, most)
    for seconds, longest in zip(slept, (first, second, first), strict=True):
        assert longest / 2 <= seconds <= longest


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
        monkeypatch.setattr(sqlite, "pause", paused)
        writing.enter_context(other.transaction())
        assert store.keep_alive(me)
    assert counted == [7]
