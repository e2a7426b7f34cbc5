"""How often a writer tries while another has the file."""

from __future__ import annotations

from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from distjob.config import load, open_backend
from distjob.files import pauses, sqlite
from distjob_sqlite.database import Database


@pytest.mark.parametrize(("sessions", "longest"), [(2, 0.004), (200, 0.04), (1000, 0.1)])
def test_the_more_share_a_file_the_longer_each_pauses(tmp_path, monkeypatch, sessions, longest):
    """But never for more than a fiftieth of its patience, which is five seconds."""
    file, slept = tmp_path / "jobs.db", []

    def sleep(seconds):
        slept.append(seconds)
        if len(slept) == 30:
            writing.close()

    with (
        closing(open_backend(load({"sqlite": {"path": str(file)}}))) as store,
        closing(Database(file, 1.0)) as other,
        ExitStack() as writing,
    ):
        *_, me = (store.open_session(600.0, "one") for _ in range(sessions))
        monkeypatch.setattr(pauses, "time", SimpleNamespace(sleep=sleep))
        monkeypatch.setattr(sqlite, "clock", SimpleNamespace(monotonic=lambda: 0.0))
        writing.enter_context(other.transaction())
        assert store.keep_alive(me)
    assert slept[0] <= pauses.SHORTEST
    assert longest / 2 <= slept[-1] <= longest
