"""The lines of a run as pictures: what grows with the number of players, waiters, leases."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

from distjob.bench.comparison import BESIDE
from distjob.bench.results import Line

_MOST = 4
"""Panels of one picture."""


def plot(lines: Sequence[Line], titles: Mapping[str, str], folder: Path) -> list[Path]:
    """A picture for each measure that has more than one size; returns where they are.

    Raises ModuleNotFoundError without matplotlib.
    """
    import matplotlib as mpl
    from matplotlib.figure import Figure

    folder.mkdir(parents=True, exist_ok=True)
    made = []
    for measure, group in groupby(lines, lambda line: line.measure):
        some = [line for line in group if line.figures]
        if len({line.size for line in some}) < 2:
            continue
        names = dict.fromkeys(name for line in some for name in line.figures if name != BESIDE)
        shown = list(names)[:_MOST]
        # Text stays text, and the same figures make the same file.
        with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": measure}):
            figure = Figure(figsize=(4 * len(shown), 4.5), layout="constrained")
            panels = figure.subplots(1, len(shown), squeeze=False)[0]
            for name, panel in zip(shown, panels, strict=True):
                _draw(panel, name, some)
            figure.suptitle(titles[measure])
            curves = {label: curve for panel in panels for curve, label in _legend(panel)}
            figure.legend(
                curves.values(), curves.keys(), loc="outside lower center", ncols=3, frameon=False
            )
            made.append(folder / f"{measure}.svg")
            figure.savefig(made[-1], metadata={"Date": None})
    return made


def _legend(panel: Any) -> list[tuple[Any, str]]:
    return list(zip(*panel.get_legend_handles_labels(), strict=True))


def _draw(panel: Any, name: str, lines: Sequence[Line]) -> None:
    """One figure, a curve for each who was measured; what lies between its blocks is shaded."""
    for number, who in enumerate(dict.fromkeys(line.who for line in lines)):
        found = {line.size: line.figures.get(name) for line in lines if line.who == who}
        points = sorted((size, spread) for size, spread in found.items() if spread is not None)
        if not points:
            continue
        sizes = [size for size, _ in points]
        color = f"C{number}"
        panel.plot(sizes, [it.median for _, it in points], "o-", label=who, color=color)
        least, most = [it.least for _, it in points], [it.most for _, it in points]
        panel.fill_between(sizes, least, most, color=color, alpha=0.15, linewidth=0)
    panel.set_xscale("log")
    panel.set_yscale("log")
    panel.set_title(name)
    panel.grid(visible=True, alpha=0.3)
