"""The options of ``distjob run`` that ask for permits in resources, and a run without a VM."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypeAlias, TypeVar

import click

from distjob._util import clock
from distjob._util.durations import check_wait
from distjob.cli.options.completion import complete_resources
from distjob.config import Settings
from distjob.errors import BadRequest, DistjobError
from distjob.limits.arguments import check_limit, check_resource, warn_about_pattern
from distjob.limits.rules import configured_limit
from distjob.sync.client import Client
from distjob.sync.lease import Lease, Leases

log = logging.getLogger("distjob")

F = TypeVar("F", bound=Callable[..., Any])
Permits: TypeAlias = Mapping[str, int | Literal["shared", "exclusive"]]
"""The request for each resource, by name: a limit or a mode."""

_HELP = {
    "--limit": "Take one of N permits in a resource. Without =N, the settings give the limit.",
    "--shared": "Share a resource with other readers.",
    "--exclusive": "Take a resource alone.",
}
_NUMBER = re.compile(r"\s*[+-]?\d{1,9}\s*", re.ASCII)


def permit_options(command: F) -> F:
    """Add ``--limit``, ``--shared`` and ``--exclusive``, each of which can be repeated."""
    for name, text in reversed(_HELP.items()):
        metavar = "NAME[=N]" if name == "--limit" else "NAME"
        command = click.option(
            name, multiple=True, metavar=metavar, shell_complete=complete_resources, help=text
        )(command)
    return command


def parse_permits(
    settings: Settings, limit: Sequence[str], shared: Sequence[str], exclusive: Sequence[str]
) -> Permits:
    """Return the requests that the values of the three options describe.

    Raises:
        BadRequest: A name or a limit is invalid, or a resource is given twice.
    """
    requests: list[tuple[str, int | Literal["shared", "exclusive"]]] = [
        *(_parse_limit(text, settings) for text in limit),
        *((_parse_name("--shared", text), "shared") for text in shared),
        *((_parse_name("--exclusive", text), "exclusive") for text in exclusive),
    ]
    names = [name for name, _ in requests]
    for name in names:
        if names.count(name) > 1:
            raise BadRequest(f"resource {name!r} is given more than once")
    return dict(requests)


def _parse_limit(text: str, settings: Settings) -> tuple[str, int]:
    name, equals, number = text.rpartition("=")
    if equals:
        name = _parse_name("--limit", name.strip())
        return name, check_limit(name, int(number) if _NUMBER.fullmatch(number) else number)
    if limit := configured_limit(settings.limits, _parse_name("--limit", text)):
        return text, limit
    example = f"NAME={text}" if text.isdigit() else f"{text}=N"
    raise BadRequest(
        f"no pattern in the 'limits' of the settings matches the resource {text!r}: add one, or"
        f" write --limit {example}"
    )


def _parse_name(option: str, name: str) -> str:
    """Return the name of a resource. A mistyped name would be a resource that protects nothing."""
    if name.startswith("--"):
        raise BadRequest(f"{option} needs the name of a resource, got the option {name}")
    if re.search(r"=\s*\d", name):
        advice = "repeat it for each resource" if option == "--limit" else f"write --limit {name}"
        raise BadRequest(f"{option}: the name {name!r} contains a limit: {advice}")
    if "," in name:
        log.warning("%r is one resource. For several, repeat %s", name, option)
    if option == "--limit" and "*" in name:
        warn_about_pattern(name)  # now, because a successful run hides later warnings
    return check_resource(name)


def acquire_all(client: Client, permits: Permits, *, api: str, wait: float) -> Leases:
    """Take all permits within ``wait`` seconds, or none.

    They are taken in the order of their names, so that two commands cannot deadlock.
    """
    deadline = clock.monotonic() + check_wait(wait)
    leases: dict[str, Lease] = {}
    try:
        for name, request in sorted(permits.items()):
            leases[name] = client.acquire(
                name,
                limit=request if isinstance(request, int) else None,
                shared=request == "shared",
                api=api,
                wait=max(0.0, deadline - clock.monotonic()),
            )
    except BaseException as error:
        Leases(leases)._drop()  # noqa: SLF001
        if leases and isinstance(error, DistjobError):
            error.add_note(f"the permits in {', '.join(map(repr, leases))} are given back")
        raise
    return Leases(leases)
