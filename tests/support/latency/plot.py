"""Draw the pair and the hand-over as SVG. A white background keeps it legible on dark pages."""

from __future__ import annotations

from collections.abc import Mapping
from html import escape

from distjob.bench.locks.registry import DISTJOB
from distjob.bench.results import Report, Spread
from support.latency.measures import CLIENTS, CURATOR, GO_MUTEX, JOB_SECONDS
from support.latency.servers import ROUND_TRIP, SYNC
from support.overload.measures import NAMES
from support.overload.plot import _line, _text

METRIC = "p50 ms"
PANELS = {  # the title, and the left edge of the bars
    "pair": ("Begin and end, without contention", 212),
    "hand-over": (f"Hand-over: {CLIENTS} clients, jobs of {1000 * JOB_SECONDS:g} ms", 548),
}
LABELS = {GO_MUTEX: "Mutex (Go)", CURATOR: "Curator (Java)"}
LONGEST_BAR, ROW_HEIGHT = 156, 24


def render(reports: Mapping[str, Report]) -> str:
    """Return the plot of each store's report. All bars have the same scale."""
    longest = max(row.figures[METRIC].most for report in reports.values() for row in report.lines)
    parts = [_heading(left + 44, 30, title, "middle") for title, left in PANELS.values()]
    figures, top = [], 44
    for kind, report in reports.items():
        parts.append(_line([(16, top), (744, top)], 'stroke="#dde3e9"'))
        parts.append(_heading(16, top + 25, NAMES[kind], "start"))
        for measure, (_, left) in PANELS.items():
            rows = [row for row in report.lines if row.measure == measure]
            for index, row in enumerate(rows):
                name = LABELS.get(row.who, row.who.removesuffix(" Lock"))
                spread, y = row.figures[METRIC], top + 20 + ROW_HEIGHT * index
                parts += _bar(left, y, name, spread, LONGEST_BAR / longest)
                figures.append(f"{NAMES[kind]}, {measure}, {name}: {spread.median:.1f} ms.")
        top += ROW_HEIGHT * len(rows) + 16
    conditions = f"Round trip {1000 * ROUND_TRIP:g} ms, disk sync {1000 * SYNC:g} ms."
    parts.append(_text(380, top + 20, f"Median and range in ms; shorter is better. {conditions}"))
    header = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 760 {top + 36}" role="img"'
            ' font-family="system-ui, sans-serif" font-size="14" fill="#1c2733">'
        ),
        "<title>The latency of distjob and of other locks</title>",
        f"<desc>{escape(' '.join(figures))}</desc>",
        f'<rect width="760" height="{top + 36}" rx="8" fill="#ffffff"/>',
    ]
    return "\n".join([*header, *parts, "</svg>\n"])


def _heading(x: float, y: float, text: str, anchor: str) -> str:
    return f'<g font-weight="600">{_text(x, y, text, anchor)}</g>'


def _bar(left: float, y: float, name: str, spread: Spread, scale: float) -> list[str]:
    least, median, most = (left + scale * ms for ms in (spread.least, spread.median, spread.most))
    colour = "#0072b2" if name == DISTJOB else "#b4bfca"
    return [
        _text(left - 8, y + 5, name, "end"),
        _line([(left, y), (median, y)], f'stroke="{colour}" stroke-width="16"'),
        _line([(least, y), (most, y)], 'stroke="#1c2733" stroke-width="1.5"'),
        _text(most + 6, y + 5, f"{spread.median:.1f}", "start"),
    ]
