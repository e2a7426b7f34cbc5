"""Recognize that the process has reached its limit of threads or of open files.

Libraries report a limit in many ways: as RuntimeError, as a file or a module that cannot be read,
or as a name that cannot be resolved. Each of them is temporary, and has the same remedy.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from weakref import WeakSet

from distjob.errors import BackendUnavailable, ConfigError

NO_NEW_THREAD = "can't start new thread"
"""The message of Python's RuntimeError."""
NO_THREADS = (
    "too many threads: end some, or raise the limit (ulimit -u; with systemd: TasksMax; "
    "in a container: its pids limit)"
)
NO_FILES = (
    "too many open files: close some, or raise the limit (ulimit -n; with systemd: LimitNOFILE)"
)
_FILES_TO_CONNECT = 8
"""More file descriptors than a connect needs. A failed attempt has closed its own again."""
_explained: WeakSet[BaseException] = WeakSet()
"""The errors that `naming_limits` has raised. An enclosing block passes them on unchanged."""


@contextmanager
def naming_limits() -> Iterator[None]:
    """Raise `BackendUnavailable` instead of an error of the block that a limit has caused."""
    unrelated = sys.exception()  # the caller may be handling one
    try:
        yield
    except (BackendUnavailable, ConfigError, ImportError, OSError, RuntimeError) as error:
        if (message := _explain(error, unrelated)) is None:
            raise
        raise _limit_error(message) from error


def _limit_error(message: str) -> BackendUnavailable:
    error = BackendUnavailable(message, refused=True)
    _explained.add(error)
    return error


def _lacks_files() -> bool:
    """Return whether too few file descriptors are left to connect."""
    with ExitStack() as closing:
        try:
            for _ in range(_FILES_TO_CONNECT):
                closing.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            return error.errno in (errno.EMFILE, errno.ENFILE)
    return False


def _explain(error: BaseException, unrelated: BaseException | None) -> str | None:
    """Return a message that names the limit, or None if ``error`` needs no other message."""
    if type(error) is BackendUnavailable and error in _explained:
        return None
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause is not unrelated and cause not in chain:
        chain.append(cause)
        cause = cause.__cause__ or cause.__context__
    text = " ".join(map(str, chain))
    if NO_NEW_THREAD in text:
        return f"cannot connect: {NO_THREADS}"
    if os.strerror(errno.EMFILE) in text:
        return f"cannot connect: {NO_FILES}"
    # The resolver, OpenSSL and the import system do not say why they could not open a file.
    return f"cannot connect: {NO_FILES}; the error was: {error}" if _lacks_files() else None
