"""Format the `distjob.store.Guarantees` of all installed backends as a table.

``distjob config backends`` prints the table.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from distjob.config import backends
from distjob.store import Guarantees


def _restart(guarantees: Guarantees) -> str:
    return (
        f"only with `{guarantees.durable_with}`"
        if guarantees.durable and guarantees.durable_with
        else _yes_no(guarantees.durable)
    )


def _failover(guarantees: Guarantees) -> str:
    if guarantees.failover != "lossy":
        return guarantees.failover
    return "grants pause for one TTL" if guarantees.pauses else "may lose the last writes"


_COLUMNS: tuple[tuple[str, Callable[[Guarantees], str]], ...] = (
    (
        "clients",
        lambda guarantees: {"network": "on any host", "host": "of one host"}.get(
            guarantees.reach, ""
        ),
    ),
    ("wake-ups", lambda guarantees: "pushed" if guarantees.wakes == "push" else "polled"),
    (
        "session expiry",
        lambda guarantees: "notified" if guarantees.ends == "told" else "checked when due",
    ),
    ("survives a restart", _restart),
    (
        "tokens rise across loss of all data",
        lambda guarantees: _yes_no(guarantees.versions_survive_loss),
    ),
    ("tokens rise over", lambda guarantees: f"the whole {guarantees.versions}"),
    ("fail-over", _failover),
    (
        "shortest TTL",
        lambda guarantees: f"{guarantees.shortest_ttl:g} s" if guarantees.shortest_ttl else "any",
    ),
    (
        "a dead controller's jobs end within",
        lambda guarantees: f"TTL + {guarantees.grace:g} s" if guarantees.grace else "TTL",
    ),
    ("an idle VM leaves", lambda guarantees: guarantees.idle),
    (
        "largest record",
        lambda guarantees: (
            f"{guarantees.largest_value:,} bytes" if guarantees.largest_value else "-"
        ),
    ),
)


_SHORT_COLUMNS = (
    "clients",
    "survives a restart",
    "fail-over",
    "tokens rise across loss of all data",
    "a dead controller's jobs end within",
)


def cells(*, short: bool = False) -> list[list[str]]:
    """Return the header row, followed by one row for each backend and topology.

    With ``short``, only the most important columns are included.
    """
    columns = [column for column in _COLUMNS if not short or column[0] in _SHORT_COLUMNS]
    titles = ["store", *(title for title, _ in columns)]
    return [
        titles,
        *(
            [name, *(format_cell(guarantees) for _, format_cell in columns)]
            for name, guarantees in _stores()
        ),
    ]


def table(*, short: bool = False) -> str:
    """Return the rows of `cells` as a Markdown table."""
    titles, *rows = cells(short=short)
    lines = [titles, ["---"] * len(titles), *rows]
    return "\n".join(f"| {' | '.join(row)} |" for row in lines)


def _stores() -> Iterator[tuple[str, Guarantees]]:
    for name in sorted(backends.installed(), key=_sort_key):
        by_topology = backends.find(name).promises
        for topology, guarantees in by_topology.items():
            yield f"`{name}`" + (f" {topology}" if len(by_topology) > 1 else ""), guarantees


def _sort_key(name: str) -> tuple[bool, str]:
    return name != "sqlite", name  # the default first


def _yes_no(value: bool) -> str:
    return "yes" if value else "no"
