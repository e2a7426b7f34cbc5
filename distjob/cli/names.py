"""Resolve guest names with `distjob.placement.twins`, unless ``--literal`` is given."""

from __future__ import annotations

from collections.abc import Sequence

import click

from distjob.cli.options import LITERAL
from distjob.cli.output import print_message
from distjob.client import Client
from distjob.placement import twins


def resolve(client: Client, name: str) -> str:
    """Return the VM whose existing jobs a command shows or changes."""
    return name if _is_literal() else twins.resolve(client, name, print_message)


def resolve_for_begin(
    client: Client, names: Sequence[str], *, report_unknown: bool = False
) -> dict[str, dict[str, str]]:
    """Return the VMs on which a command begins jobs, each with the labels for its job."""
    if _is_literal():
        return {name: {} for name in names}
    return twins.resolve_for_begin(client, names, print_message if report_unknown else None)


def _is_literal() -> bool:
    return bool(click.get_current_context().meta.get(LITERAL))
