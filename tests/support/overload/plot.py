"""Draw completed against offered load as SVG. A white background keeps it legible on dark pages."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from html import escape

Points = Sequence[tuple[float, float]]
LEFT, RIGHT, TOP, BOTTOM = 80, 530, 24, 300
STYLES = (  # Curves can coincide, so each has its own hollow marker.
    ("#0072b2", "m-5 0a5 5 0 1 0 10 0a5 5 0 1 0-10 0"),
    ("#00875f", "m-4-4h8v8h-8z"),
    ("#a8508c", "m0-6l6 10h-12z"),
    ("#1c2733", "m-5-5l10 10m0-10l-10 10"),
    ("#d55e00", "m0-6l6 6l-6 6l-6-6z"),
)


def render(curves: Mapping[str, Points], seconds: float) -> str:
    """Return the plot. A point is an offered and a completed load, as multiples of the capacity."""
    width = math.ceil(max(x for points in curves.values() for x, _ in points))
    quarters = math.ceil(4 * max(1.1, *(y for points in curves.values() for _, y in points)))

    def place(x: float, y: float) -> tuple[float, float]:
        return LEFT + (RIGHT - LEFT) * x / width, BOTTOM - (BOTTOM - TOP) * 4 * y / quarters

    figures = " ".join(
        f"{name}: {', '.join(f'{y:.0%} at {x:.0%}' for x, y in points)}."
        for name, points in curves.items()
    )
    parts = [
        "<title>Completed against offered load</title>",
        f"<desc>{escape(figures)}</desc>",
        '<rect width="760" height="364" rx="8" fill="#ffffff"/>',
        _text((LEFT + RIGHT) / 2, 348, f"jobs offered for {seconds:g} s, % of the capacity"),
        '<g transform="rotate(-90)">',
        _text(-(TOP + BOTTOM) / 2, 28, "jobs completed, % of the capacity"),
        "</g>",
    ]
    for quarter in range(quarters + 1):
        _, y = place(0, quarter / 4)
        parts.append(_line([(LEFT, y), (RIGHT, y)], 'stroke="#dde3e9"'))
        parts.append(_text(LEFT - 10, y + 5, str(25 * quarter), "end"))
    parts += [_text(place(x, 0)[0], BOTTOM + 22, str(100 * x)) for x in range(width + 1)]

    def draw(row: int, name: str, points: Points, stroke: str, marker: str) -> None:
        placed, y = [place(*point) for point in points], TOP + 14 + 28 * row
        parts.extend([_line(placed, stroke), _line([(550, y), (580, y)], stroke)])
        parts.extend(_line([point], stroke, marker) for point in [*placed, (565, y)] if marker)
        parts.append(_text(588, y + 5, name, "start"))

    dashes = 'stroke="#5b6b7a" stroke-dasharray="4 4"'
    draw(len(curves), "nominal limit", [(0, 0), (1, 1), (width, 1)], dashes, "")
    for row, (name, points) in enumerate(curves.items()):
        colour, marker = STYLES[row]
        draw(row, name, points, f'stroke="{colour}" stroke-width="1.8"', marker)
    header = (
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 760 364" role="img"'
        ' font-family="system-ui, sans-serif" font-size="14" fill="#1c2733">'
    )
    return "\n".join([header, *parts, "</svg>\n"])


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{escape(text)}</text>'


def _line(points: Points, stroke: str, marker: str = "") -> str:
    path = "L".join(f"{x:.1f} {y:.1f}" for x, y in points)
    return f'<path d="M{path}{marker}" fill="none" {stroke}/>'
