"""What the bench makes of its measurements, from logs and figures that are made up."""

from __future__ import annotations

import math

import msgspec
import pytest
from click.testing import CliRunner

from distjob.bench.comparison import BESIDE, Contest, Failed, hold
from distjob.bench.fairness import Turn, judged
from distjob.bench.locks import registry
from distjob.bench.plot import plot
from distjob.bench.results import Line, Report, Spread
from distjob.cli.bench import bench


def test_perfect_order_is_one_fair_turn():
    """Three players, each asks again at once: a wait is the two turns of the others, and a hair."""
    turns = [
        Turn(held=n, asked=max(0.0, n - 3 + 0.999), ended=n + 0.999, player=n % 3)
        for n in range(30)
    ]
    found = judged(turns, players=3)
    assert found["longest wait, fair turns"] == pytest.approx(2.001 / 3)
    assert found["grants/s"] == pytest.approx(1.0)
    assert found["p50 ms"] == pytest.approx(1.0)


def test_who_starves_is_seen():
    """Two of three pass the job to and fro, and the third waits for all of it, ten cycles."""
    turns = [Turn(float(n), n - 0.5, n + 0.9, n % 2) for n in range(29)]
    turns.append(Turn(held=29.0, asked=-1.0, ended=29.9, player=2))
    assert judged(turns[::-1], players=3)["longest wait, fair turns"] == pytest.approx(10.0)


def test_nobody_waited_for_an_end_that_was_before_he_asked():
    turns = [Turn(0.0, 0.0, 1.0, 0), Turn(5.0, 4.0, 6.0, 1), Turn(6.002, 5.0, 7.0, 0)]
    assert judged(turns, players=2)["p99 ms"] == pytest.approx(2.0)


def test_each_has_its_turn_and_who_fails_is_named():
    order = []

    def block(who, *values):
        left = list(values)

        def run():
            order.append(who)
            if not left:
                raise Failed("no server of that kind")
            return {"p50 ms": left.pop(0)}

        return run

    entrants = {
        "stick": block("stick", 1.0, 2.0, 4.0),
        "ours": block("ours", 2.0, 6.0, 8.0),
        "theirs": block("theirs", 9.0),
    }
    told = []
    stick, ours, theirs = hold(
        Contest("2 of them", 2, entrants, 3, "stick"),
        "pair",
        lambda who, turn: told.append((turn, who)),
    )
    assert order == ["stick", "ours", "theirs", "stick", "ours", "theirs", "stick", "ours"]
    assert told == list(enumerate(["stick", "ours", "theirs"] * 3))
    assert BESIDE not in stick.figures
    assert ours.figures["p50 ms"].median == 6.0
    beside = ours.figures[BESIDE]  # each beside the yardstick of its own block
    assert (beside.median, beside.least, beside.most, beside.blocks) == (2.0, 2.0, 3.0, 3)
    assert theirs.figures == {}
    assert theirs.reason == "no server of that kind"


def test_who_has_never_had_it_is_no_grant():
    turns = [Turn(float(n), n - 0.5, n + 0.9, n % 2) for n in range(11)]
    turns.append(Turn(held=20.0, asked=0.0, ended=math.inf, player=2))
    found = judged(turns, players=2)
    assert found["grants/s"] == pytest.approx(1.0)
    assert found["longest wait, fair turns"] == pytest.approx(10.0)


def test_a_job_that_has_not_changed_hands():
    with pytest.raises(Failed, match="has not changed hands"):
        judged([Turn(1.0, 0.0, 2.0, 0), Turn(9.0, 0.0, math.inf, 1)], players=2)


@pytest.fixture
def report(tmp_path):
    """As a run writes it: two sizes, a spread, and one who failed."""
    lines = [
        Line("play", f"{n} processes", n, "distjob", {"p50 ms": Spread(n / 10, 0.1, 2000, 3)})
        for n in (2, 40)
    ]
    lines.append(Line("play", "40 processes", 40, "pottery", {}, "not installed: pip | brew"))
    made = Report(
        made="2026-01-02",
        quick=True,
        server="Redis 7.0.15",
        machine="2 cores",
        versions={"distjob-vm": "1.0"},
        lines=lines,
    )
    file = tmp_path / "bench.json"
    file.write_bytes(msgspec.json.encode(made))
    return file


@pytest.mark.second_tier
def test_a_report_becomes_a_page(report):
    done = CliRunner().invoke(bench, ["--markdown", str(report)])
    assert done.exit_code == 0
    assert (
        done.output
        == """\
Redis 7.0.15 on 2 cores; 2026-01-02; distjob-vm 1.0.

**Made with `--quick`: the figures mean nothing.**

**play**: processes compete for one VM

| | p50 ms |
|---|---:|
| **2 processes** | |
| distjob | 0.20 (0.10–2,000) |
| **40 processes** | |
| distjob | 4 (0.10–2,000) |
| pottery | not installed: pip \\| brew |
"""
    )


@pytest.mark.parametrize(
    ("text", "said"),
    [("{}", "was not written by distjob bench"), (None, "can't be read"), ("f", "has format 2")],
)
def test_what_is_no_report_is_refused(text, said, report, tmp_path):
    file = tmp_path / "other.json"
    if text == "f":
        text = report.read_text().replace('"format":1', '"format":2')
    if text is not None:
        file.write_text(text)
    done = CliRunner().invoke(bench, ["--markdown", str(file)])
    assert done.exit_code == 65
    assert said in done.output


@pytest.mark.long
@pytest.mark.second_tier
def test_a_report_becomes_a_picture(report, tmp_path):
    pytest.importorskip("matplotlib")
    lines = msgspec.json.decode(report.read_bytes(), type=Report).lines
    (picture,) = plot(lines, {"play": "processes play"}, tmp_path / "new")
    drawn = picture.read_text()
    assert picture.name == "play.svg"
    for text in ("processes play", "p50 ms", "distjob"):
        assert text in drawn
    assert "not installed" not in drawn


def test_a_library_that_is_missing_is_named(tmp_path, monkeypatch):
    """It costs nobody else anything."""
    there = registry.find_spec
    monkeypatch.setattr(
        registry, "find_spec", lambda name: None if name == "filelock" else there(name)
    )
    data = tmp_path / "bench.json"
    words = ["pair", "--quick", "--peers", "--json", str(data), "--store"]
    done = CliRunner().invoke(bench, [*words, f"sqlite://{tmp_path}/jobs.db"])
    assert done.exit_code == 0, done.output
    lines = {line.who: line for line in msgspec.json.decode(data.read_bytes(), type=Report).lines}
    assert lines["filelock"].reason == 'not installed: pip install "distjob-vm[bench]"'
    assert 'not installed: pip install "distjob-vm[bench]"' in done.output
    assert lines["fasteners InterProcessLock"].figures
    assert lines["distjob"].figures
    assert [file.name for file in tmp_path.glob("jobs.db?*")] == []
