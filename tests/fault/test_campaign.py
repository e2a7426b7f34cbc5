"""Processes and servers are killed, stopped, cut off; the rules hold, and nothing is left behind.

A few seconds on each kind of store. `make campaign STORE=etcd-cluster SECONDS=600` is the same for
longer: what it takes is in the environment.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import pytest

from distjob.testing.campaign.ground import Blow, Ground
from distjob.testing.campaign.outcome import judged
from distjob.testing.campaign.report import page, write
from distjob.testing.campaign.run import Campaign
from support.backends.campaigns import ground_of
from support.fixtures.stores import REAL

ASKED = dict(word.split("=", 1) for word in os.environ.get("DISTJOB_CAMPAIGN", "").split())
SECONDS = float(ASKED.get("SECONDS", "6"))
SEED = int(ASKED.get("SEED", "1"))
TTL = float(ASKED.get("TTL", "3"))
FOLDER = ASKED.get("FOLDER", "")
CROWD = 6
"""Threads of each player, by an even seed."""


@pytest.fixture
def ground(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> Iterator[Ground]:
    folder = tmp_path / "store"
    folder.mkdir()
    with ground_of(kind, request, folder, fresh_namespace) as found:
        yield found


@pytest.mark.timeout(SECONDS * 4 + 900)
@pytest.mark.parametrize("kind", REAL)
def test_a_campaign(kind: str, ground: Ground, tmp_path: Path) -> None:
    folder = Path(FOLDER).resolve() / f"{kind}-{SEED}" if FOLDER else tmp_path / "campaign"
    folder.mkdir(parents=True)
    campaign = Campaign(ground, folder, seed=SEED, ttl=TTL, hands=2 if SEED % 2 else CROWD)
    outcome = judged(folder, campaign.run(SECONDS))
    again = f"make campaign STORE={kind} SECONDS={SECONDS:.0f} SEED={SEED} TTL={TTL:g}"
    text = page(f"{kind}, {SECONDS:.0f} s, seed {SEED}", outcome, again, folder)
    file = write(folder, text, outcome.played)
    print(f"\n{text}\n{file}")
    assert outcome.played.faults
    assert outcome.operations["begin", ""] > 0
    assert outcome.verdict == "held", f"{file} says why; again: {again}"


@pytest.mark.long
@pytest.mark.timeout(SECONDS * 4 + 900)
@pytest.mark.parametrize("kind", ["redis-sentinel", "redis-cluster"])
def test_no_leases_overlap_at_forced_failovers(kind: str, ground: Ground, tmp_path: Path) -> None:
    """With ``PAUSE=false`` in DISTJOB_CAMPAIGN, a longer run shows that it can fail."""
    ground.settings["redis"]["failover_pause"] = ASKED.get("PAUSE") != "false"
    name = f"{kind}-failovers-{SEED}"
    folder = Path(FOLDER).resolve() / name if FOLDER else tmp_path / "campaign"
    folder.mkdir(parents=True)
    campaign = Campaign(ground, folder, seed=SEED, ttl=TTL, vms=6, failovers=True)
    outcome = judged(folder, campaign.run(SECONDS))
    again = (
        f'DISTJOB_CAMPAIGN="SECONDS={SECONDS:.0f} SEED={SEED} TTL={TTL:g}" python -m pytest -n 0 -s'
        f" tests/fault/test_campaign.py -k 'forced_failovers and {kind}'"
    )
    text = page(f"{name}, {SECONDS:.0f} s", outcome, again, folder)
    file = write(folder, text, outcome.played)
    print(f"\n{text}\n{file}")
    assert outcome.played.pauses
    assert outcome.verdict == "held", f"{file} says why; again: {again}"


class Sabotage(Ground):
    """A store whose records vanish again and again, which no store may do."""

    def __init__(self, database: Path) -> None:
        self.settings = {"sqlite": {"path": str(database)}}
        self._database = database

    def faults(self) -> Sequence[Blow]:
        return [Blow("records vanish", self._vanish, 3.0, 3.0)]

    @contextmanager
    def _vanish(self, _: Random) -> Iterator[str]:
        over = threading.Event()

        def work() -> None:
            with closing(sqlite3.connect(self._database, timeout=60, isolation_level=None)) as sql:
                while not over.wait(0.1):
                    sql.execute("DELETE FROM record")

        thread = threading.Thread(target=work)
        thread.start()
        try:
            yield "all"
        finally:
            over.set()
            thread.join()


def test_a_campaign_can_fail(tmp_path: Path) -> None:
    """Two hold what one may; the guard, which needs no store, still lets no update be lost."""
    (tmp_path / "campaign").mkdir()
    campaign = Campaign(Sabotage(tmp_path / "jobs.db"), tmp_path / "campaign", vms=1)
    outcome = judged(tmp_path / "campaign", campaign.run(SECONDS))
    assert outcome.verdict == "violated"
    found = [one for judged in outcome.judged.values() for one in judged.violations]
    assert found
    text = page("sabotage", outcome, "", tmp_path)
    assert "## Violation 1, of vm-0" in text
    assert "records vanish" in text
    assert outcome.lost == []
