"""Write the old layout, and migrate it."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import Any

import msgspec

from distjob.migrations import move


class WithoutRanges:
    """A wrapper that lacks the methods of ranges. Its clients use reserved names at any stage."""

    def __init__(self, store: Any, *, keeps_guarantee: bool = False) -> None:
        self._store = store
        self.guarantees = msgspec.structs.replace(store.guarantees, ranges=keeps_guarantee)

    def __getattr__(self, name: str) -> Any:
        if "range" in name or "stage" in name:
            raise AttributeError(name)
        return getattr(self._store, name)


def migrate(*stores: Any, **options: Any) -> int | None:
    """Migrate the namespace that has these shards, and close them."""
    with ExitStack() as stack:
        shards = [stack.enter_context(closing(move.connect_any_layout(one))) for one in stores]
        return move.migrate(shards, **options)
