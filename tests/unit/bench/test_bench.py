"""Tests of the benchmark's metrics, comparisons and output, mostly with synthetic data.

A fair turn is the time in which each contender gets the lock once. The positional fields of `Grant`
are ``granted_at``, ``requested_at``, ``released_at`` and ``contender``.
"""

from __future__ import annotations

import math

import msgspec
import pytest
from click.testing import CliRunner
from rich.console import Console

from distjob.bench.comparison import BASELINE_RATIO, Comparison, MeasurementFailed, run_comparison
from distjob.bench.fairness import Grant, contention_metrics
from distjob.bench.locks import registry
from distjob.bench.output import plot, terminal_tables
from distjob.bench.results import NAMES_FROM_JSON, Report, ResultRow, Spread
from distjob.cli.bench import bench


def test_round_robin_order_has_longest_wait_below_one_fair_turn():
    """Three contenders each request again at once, so each waits for just over two grants."""
    grants = [
        Grant(
            granted_at=n,
            requested_at=max(0.0, n - 3 + 0.999),
            released_at=n + 0.999,
            contender=n % 3,
        )
        for n in range(30)
    ]
    metrics = contention_metrics(grants, contenders=3)
    assert metrics["longest wait, fair turns"] == pytest.approx(2.001 / 3)
    assert metrics["grants/s"] == pytest.approx(1.0)
    assert metrics["p50 ms"] == pytest.approx(1.0)


def test_starved_contender_determines_longest_wait():
    """Two contenders alternate, while the third waits for 30 grants, which is ten fair turns."""
    grants = [Grant(float(n), n - 0.5, n + 0.9, n % 2) for n in range(29)]
    grants.append(Grant(granted_at=29.0, requested_at=-1.0, released_at=29.9, contender=2))
    metrics = contention_metrics(grants[::-1], contenders=3)
    assert metrics["longest wait, fair turns"] == pytest.approx(10.0)


def test_request_after_release_is_not_a_handover():
    grants = [Grant(0.0, 0.0, 1.0, 0), Grant(5.0, 4.0, 6.0, 1), Grant(6.002, 5.0, 7.0, 0)]
    assert contention_metrics(grants, contenders=2)["p99 ms"] == pytest.approx(2.0)


def test_subjects_are_interleaved_and_a_failed_one_is_reported():
    order = []

    def sampler(name, *values):
        """Return a sampler that returns ``values`` one by one, and then fails."""
        remaining = list(values)

        def sample():
            order.append(name)
            if not remaining:
                raise MeasurementFailed("no server of that kind")
            return {"p50 ms": remaining.pop(0)}

        return sample

    subjects = {
        "base": sampler("base", 1.0, 2.0, 4.0),
        "working": sampler("working", 2.0, 6.0, 8.0),
        "failing": sampler("failing", 9.0),
    }
    progress = []
    base, working, failing = run_comparison(
        Comparison("2 processes", 2, subjects, 3, "base"),
        "pair",
        lambda name, index: progress.append((index, name)),
    )
    assert order == ["base", "working", "failing", "base", "working", "failing", "base", "working"]
    assert progress == list(enumerate(["base", "working", "failing"] * 3))
    assert BASELINE_RATIO not in base.figures
    assert working.figures["p50 ms"].median == 6.0
    # Each sample is divided by the baseline of the same round.
    ratio = working.figures[BASELINE_RATIO]
    assert (ratio.median, ratio.least, ratio.most, ratio.blocks) == (2.0, 2.0, 3.0, 3)
    assert failing.figures == {}
    assert failing.reason == "no server of that kind"


def test_ungranted_request_counts_for_longest_wait_but_not_throughput():
    grants = [Grant(float(n), n - 0.5, n + 0.9, n % 2) for n in range(11)]
    grants.append(Grant(granted_at=20.0, requested_at=0.0, released_at=math.inf, contender=2))
    metrics = contention_metrics(grants, contenders=2)
    assert metrics["grants/s"] == pytest.approx(1.0)
    assert metrics["longest wait, fair turns"] == pytest.approx(10.0)


def test_single_grant_fails_the_measurement():
    with pytest.raises(MeasurementFailed, match="granted fewer than two times"):
        contention_metrics([Grant(1.0, 0.0, 2.0, 0), Grant(9.0, 0.0, math.inf, 1)], contenders=2)


@pytest.fixture
def report(tmp_path):
    """Write a JSON report with two sizes and one failed subject, and return its path."""
    rows = [
        ResultRow("play", f"{n} processes", n, "distjob", {"p50 ms": Spread(n / 10, 0.1, 2000, 3)})
        for n in (2, 40)
    ]
    rows.append(ResultRow("play", "40 processes", 40, "pottery", {}, "not installed: pip | brew"))
    contents = Report(
        made="2026-01-02",
        quick=True,
        server="Redis 7.0.15",
        machine="2 cores",
        versions={"distjob-vm": "1.0"},
        lines=rows,
    )
    file = tmp_path / "bench.json"
    file.write_bytes(msgspec.json.encode(contents))
    return file


@pytest.mark.third_tier
def test_markdown_option_prints_report_as_tables(report):
    result = CliRunner().invoke(bench, ["--markdown", str(report)])
    assert result.exit_code == 0
    assert (
        result.output
        == """\
Redis 7.0.15 on 2 cores; 2026-01-02; distjob-vm 1.0.

**Measured with `--quick`: the numbers are not meaningful.**

**contention**: processes compete for one VM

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
    ("text", "message"),
    [
        ("{}", "was not written by distjob bench"),
        (None, "cannot read"),
        ("newer format", "has format 2"),
    ],
)
def test_markdown_option_rejects_invalid_report(text, message, report, tmp_path):
    file = tmp_path / "other.json"
    if text == "newer format":
        text = report.read_text().replace('"format":1', '"format":2')
    if text is not None:
        file.write_text(text)
    result = CliRunner().invoke(bench, ["--markdown", str(file)])
    assert result.exit_code == 65  # EX_DATAERR
    assert message in result.output


@pytest.mark.third_tier
def test_plot_shows_measured_subjects_only(report, tmp_path):
    pytest.importorskip("matplotlib")
    rows = msgspec.json.decode(report.read_bytes(), type=Report).renamed(NAMES_FROM_JSON).lines
    (svg_file,) = plot(rows, {"contention": "processes compete"}, tmp_path / "new")
    svg = svg_file.read_text()
    assert svg_file.name == "contention.svg"
    for text in ("processes compete", "p50 ms", "distjob"):
        assert text in svg
    assert "not installed" not in svg


def test_missing_library_is_reported_and_other_locks_are_measured(tmp_path, monkeypatch):
    real_find_spec = registry.find_spec
    monkeypatch.setattr(
        registry, "find_spec", lambda name: None if name == "filelock" else real_find_spec(name)
    )
    json_file = tmp_path / "bench.json"
    args = ["pair", "--quick", "--peers", "--json", str(json_file), "--store"]
    result = CliRunner().invoke(bench, [*args, f"sqlite://{tmp_path}/jobs.db"])
    assert result.exit_code == 0, result.output
    rows = {row.who: row for row in msgspec.json.decode(json_file.read_bytes(), type=Report).lines}
    assert rows["filelock"].reason == 'not installed: pip install "distjob-vm[bench]"'
    assert 'not installed: pip install "distjob-vm[bench]"' in result.output
    assert rows["fasteners InterProcessLock"].figures
    assert rows["distjob"].figures
    assert [file.name for file in tmp_path.glob("jobs.db?*")] == []


@pytest.mark.parametrize("width", [50, 80, 200])
def test_terminal_tables_cut_no_number_and_no_name(width):
    metrics = ["p50 ms", "p99 ms", "longest wait, fair turns", "grants/s", "/ baseline", "writes"]
    figures = {name: Spread(12_000 + n, 11_000 + n, 13_000, 3) for n, name in enumerate(metrics)}
    names = ["python-redis-lock", "Curator's InterProcessMutex, in Java"]
    rows = [ResultRow("contention", "40 processes", 40, name, figures) for name in names]
    console = Console(width=width)
    with console.capture() as output:
        console.print(*terminal_tables(rows, "title", width))
    words = output.get().split()
    assert {word for text in (*names, *metrics) for word in text.split()} <= set(words)
    for n in range(len(metrics)):
        assert words.count(f"12,00{n}") == words.count(f"(11,00{n}–13,000)") == len(rows)
