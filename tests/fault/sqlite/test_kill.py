"""Processes that increment a counter in one database are killed (SIGKILL) at random moments.

Each process logs a commit after it was acknowledged. Afterwards the database must open, be intact,
and contain every acknowledged commit and at most one more for each kill.
"""

from __future__ import annotations

import os
import random
import signal
import sqlite3
import threading
from contextlib import closing
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from pathlib import Path

import pytest

from distjob._util import clock
from distjob.config import opening
from distjob.store import Committed, Stale, Store, Versioned
from distjob_sqlite import SqliteSettings

KILLS = 40
PROCESSES = 3


def count_up(path: str, log: str) -> None:
    """Increment the counter, and log each acknowledged commit, until the process is killed."""
    store = connect(Path(path))
    session = store.open_session(5.0, "counter")
    acknowledged = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    seen: Versioned | Stale = store.read("vm")
    while True:
        count = int(seen.value or b"0") + 1
        reply = store.commit("vm", seen.version, b"%d" % count, session, (session,))
        if isinstance(reply, Committed):
            os.write(acknowledged, b"%d %d\n" % (reply.version, count))
            store.receive(session, 0.0)
            store.keep_alive(session)
            seen = store.read("vm")
        else:
            # Another process committed first. The reply has the current version and value.
            assert isinstance(reply, Stale)
            seen = reply


def connect(path: Path) -> Store:
    return opening.connect("sqlite", SqliteSettings(path=str(path)), "default", 10.0)


def start(path: Path, log: Path) -> BaseProcess:
    process = get_context("fork").Process(target=count_up, args=(str(path), str(log)))
    process.start()
    return process


def wait_for_work(process: BaseProcess, log: Path, pause: threading.Event) -> None:
    """Wait until the process has logged its first commit."""
    deadline = clock.monotonic() + 30
    while not (log.exists() and log.stat().st_size):
        assert process.exitcode is None, f"a process ended by itself: {process.exitcode}"
        assert clock.monotonic() < deadline
        pause.wait(0.002)


@pytest.mark.forks
@pytest.mark.parametrize("seed", [1])
def test_sigkill_loses_nothing_acknowledged(tmp_path: Path, seed: int) -> None:
    rng, pause = random.Random(seed), threading.Event()
    path = tmp_path / "jobs.db"
    logs = [tmp_path / f"acknowledged-{n}" for n in range(KILLS + PROCESSES)]
    running = [(start(path, log), log) for log in logs[:PROCESSES]]
    try:
        for log in logs[PROCESSES:]:
            victim, victim_log = running.pop(rng.randrange(PROCESSES))
            wait_for_work(victim, victim_log, pause)
            pause.wait(rng.random() * 0.05)
            victim.kill()
            victim.join(10)
            assert victim.exitcode == -signal.SIGKILL
            running.append((start(path, log), log))
    finally:
        for process, _ in running:
            process.kill()
            process.join(10)

    acknowledged = sorted(
        tuple(map(int, line.split()))
        for log in logs
        if log.exists()
        for line in log.read_text().splitlines()
    )
    counts = [count for _, count in acknowledged]
    assert counts == sorted(set(counts)), "two commits wrote the same count, or versions decreased"
    store = connect(path)
    record = store.read("vm")
    session = store.open_session(10.0, "after")
    reply = store.commit("vm", record.version, b"x", session, ())
    store.close()
    assert record.value is not None
    # Each process has one log, and may have been killed between a commit and logging it.
    assert counts[-1] <= int(record.value) <= len(counts) + len(logs)
    assert record.version >= acknowledged[-1][0]
    assert isinstance(reply, Committed)
    assert reply.version > record.version
    with closing(sqlite3.connect(path)) as file:
        assert file.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert file.execute("PRAGMA foreign_key_check").fetchall() == []
