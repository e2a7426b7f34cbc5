"""Pass the running test's store to the children of `multiprocessing`, with every start method.

A forked child has a copy of the test's redirection. A spawned one has only its environment, and a
child of the fork server has the environment of whichever test started that server. Both unpickle
data from their parent before they import the program, so this module adds the store to that data.
"""

from __future__ import annotations

import os
from multiprocessing import spawn
from typing import Any

from distjob.config._selection import overrides
from distjob.testing._pytest.clients import Redirection, redirect_until_exit

_standard_data = spawn.get_preparation_data


def preparation_data(name: str) -> dict[str, Any]:
    """Replace `multiprocessing.spawn.get_preparation_data`."""
    return {**_standard_data(name), "distjob": _CurrentStore()}


class _CurrentStore:
    """Calls `_use_store` in the process that unpickles it."""

    def __reduce__(self) -> tuple[Any, ...]:
        redirection = overrides[-1] if overrides else None
        return _use_store, (os.environ.get("DISTJOB_CONFIG"), redirection)


def _use_store(config: str | None, redirection: Redirection | None) -> None:
    if config is None:
        os.environ.pop("DISTJOB_CONFIG", None)
    else:
        os.environ["DISTJOB_CONFIG"] = config
    if redirection is not None:
        redirect_until_exit(redirection)
    spawn.get_preparation_data = preparation_data  # for this child's own children
