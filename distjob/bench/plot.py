"""Plot benchmark results against the number of processes, waiters or jobs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

from distjob.bench.comparison import BASELINE_RATIO
from distjob.bench.results import ResultRow

_MAX_PANELS = 4
"""The maximum number of panels in one plot. Each panel shows one metric."""


def plot(rows: Sequence[ResultRow], titles: Mapping[str, str], folder: Path) -> list[Path]:
    """Write an SVG file to ``folder`` for each measure with several sizes. Return the paths.

    Raises:
        ModuleNotFoundError: matplotlib is not installed.
    """
    import matplotlib as mpl
    from matplotlib.figure import Figure

    folder.mkdir(parents=True, exist_ok=True)
    files = []
    for measure, group in groupby(rows, lambda row: row.measure):
        measured = [row for row in group if row.figures]
        if len({row.size for row in measured}) < 2:
            continue
        metrics = dict.fromkeys(
            metric for row in measured for metric in row.figures if metric != BASELINE_RATIO
        )
        shown = list(metrics)[:_MAX_PANELS]
        # Keep text as text instead of paths, and make the output reproducible.
        with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": measure}):
            figure = Figure(figsize=(4 * len(shown), 4.5), layout="constrained")
            panels = figure.subplots(1, len(shown), squeeze=False)[0]
            for metric, panel in zip(shown, panels, strict=True):
                _draw(panel, metric, measured)
            figure.suptitle(titles[measure])
            curves = {label: curve for panel in panels for curve, label in _legend(panel)}
            figure.legend(
                curves.values(), curves.keys(), loc="outside lower center", ncols=3, frameon=False
            )
            files.append(folder / f"{measure}.svg")
            figure.savefig(files[-1], metadata={"Date": None})
    return files


def _legend(panel: Any) -> list[tuple[Any, str]]:
    return list(zip(*panel.get_legend_handles_labels(), strict=True))


def _draw(panel: Any, metric: str, rows: Sequence[ResultRow]) -> None:
    """Draw one metric: each subject's median as a curve, and its range over the rounds shaded."""
    for number, subject in enumerate(dict.fromkeys(row.who for row in rows)):
        by_size = {row.size: row.figures.get(metric) for row in rows if row.who == subject}
        points = sorted((size, spread) for size, spread in by_size.items() if spread is not None)
        if not points:
            continue
        sizes = [size for size, _ in points]
        color = f"C{number}"
        panel.plot(sizes, [spread.median for _, spread in points], "o-", label=subject, color=color)
        least, most = [spread.least for _, spread in points], [spread.most for _, spread in points]
        panel.fill_between(sizes, least, most, color=color, alpha=0.15, linewidth=0)
    panel.set_xscale("log")
    panel.set_yscale("log")
    panel.set_title(metric)
    panel.grid(visible=True, alpha=0.3)
