"""The classes of `distjob.testing.memory` whose names and parameters changed after 0.3.0."""

from __future__ import annotations

from typing import Any

from distjob._compat.toolkit import Alias, as_runtime
from distjob.testing import memory


class MemorySource(memory.MemoryStoreConnection, metaclass=Alias):
    def __init__(self, server: Any, world: Any) -> None:
        super().__init__(server, as_runtime(world))


class MemoryFeed(memory.MemorySubscription, metaclass=Alias):
    def __init__(self, server: Any, world: Any) -> None:
        super().__init__(server, as_runtime(world))
