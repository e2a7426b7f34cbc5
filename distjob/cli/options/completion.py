"""Shell completion of the names of VMs and resources, which it reads from the store."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from click.shell_completion import CompletionItem

from distjob._util.keys import HISTORIES, RESOURCES, is_reserved
from distjob.errors import DistjobError

if TYPE_CHECKING:
    import click

    from distjob.ranges import Ranges


def complete_vms(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete the names of busy VMs, or of busy resources after ``--resource``."""
    name_of = RESOURCES.name_of if ctx.params.get("resource") else _vm_of
    return _complete_stored(ctx, incomplete, name_of)


def complete_resources(
    ctx: click.Context, _: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    """Complete the names of busy resources."""
    return _complete_stored(ctx, incomplete, RESOURCES.name_of)


_COMPLETED_FROM_RANGE = 200


def complete_histories(
    ctx: click.Context, _: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    """Complete the names of the VMs that are busy, and of a limited number that have a history."""
    from distjob.history.protocol import HISTORY

    return _complete_stored(
        ctx, incomplete, lambda key: _vm_of(key) or HISTORIES.name_of(key), HISTORY.range
    )


def _vm_of(key: str) -> str | None:
    return None if is_reserved(key) else key


def _complete_stored(
    ctx: click.Context, incomplete: str, name_of: Callable[[str], str | None], range_: str = ""
) -> list[CompletionItem]:
    """Complete the names that ``name_of`` finds in the store's keys, and one page of a range.

    Errors are suppressed because they would garble the shell's prompt.
    """
    from distjob.config import open_backend
    from distjob.config._selection import load_selected

    logging.getLogger("distjob").addHandler(logging.NullHandler())  # suppress warnings, too
    try:
        store = open_backend(load_selected(ctx.params.get("source")))
        try:
            names = {name for key, _ in store.scan() if (name := name_of(key))}
            if range_ and store.guarantees.ranges:
                page = cast("Ranges", store).list_range(range_, "", _COMPLETED_FROM_RANGE)
                names.update(name for name, _ in page.entries)
        finally:
            store.close()
    except DistjobError:
        return []
    return [
        CompletionItem(name)
        for name in sorted(names)
        if name.startswith(incomplete) and name.isprintable()
    ]
