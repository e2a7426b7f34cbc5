"""Pass the running test's store to its child processes.

A child finds the store through the variable `TEST_STORE`, and passes that on to its own children.
Two kinds of child do not inherit the test's environment, so this module sets the variable for them:

- A child of `subprocess` that gets an environment of its own.
- A child of the fork server of `multiprocessing`, which has the environment of whichever test
  started that server. It unpickles data from its parent before it imports the program.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from multiprocessing import spawn
from typing import Any

from distjob.config._redirection import Redirection
from distjob.config._selection import TEST_STORE, current_redirection
from distjob.testing._pytest.clients import redirect_until_exit

_standard_data = spawn.get_preparation_data


def passing_store(init: Callable[..., None], redirection: Redirection) -> Callable[..., None]:
    """Return a ``Popen.__init__`` that adds `TEST_STORE` to the environment of each child."""

    @functools.wraps(init)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        __tracebackhide__ = True  # pytest prints arguments, and these may have a password
        variables = os.environ if kwargs.get("env") is None else kwargs["env"]
        if TEST_STORE not in variables:
            kwargs["env"] = {**variables, TEST_STORE: str(redirection.path)}
        init(*args, **kwargs)

    return wrapper


def preparation_data(name: str) -> dict[str, Any]:
    """Replace `multiprocessing.spawn.get_preparation_data`."""
    return {**_standard_data(name), "distjob": _CurrentStore()}


class _CurrentStore:
    """Calls `_use_store` in the process that unpickles it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _use_store, (os.environ.get("DISTJOB_CONFIG"), current_redirection())


def _use_store(config: str | None, redirection: Redirection | None) -> None:
    if config is None:
        os.environ.pop("DISTJOB_CONFIG", None)
    else:
        os.environ["DISTJOB_CONFIG"] = config
    if redirection is None:
        os.environ.pop(TEST_STORE, None)
    else:
        os.environ[TEST_STORE] = str(redirection.path)
        redirect_until_exit(redirection)
    spawn.get_preparation_data = preparation_data  # for this child's own children
