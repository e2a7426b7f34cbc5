"""Error reporting, exit codes, logging and output escaping for all subcommands.

The modules of this package format jobs and histories as rows, tables and JSON.

VM, controller and API names are written by other processes. Pass them through `printable`, so that
control characters never reach a terminal.
"""

from __future__ import annotations

import codecs
import logging
import os
import re
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import BufferedWriter, FileIO, TextIOWrapper
from types import FrameType
from typing import TYPE_CHECKING, NoReturn, TextIO

import click

from distjob.errors import (
    BackendUnavailable,
    BadRequest,
    ConfigError,
    DistjobError,
    JobEvicted,
    JobTimeout,
    OutcomeUnknown,
    QueueFull,
    RecordError,
)

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from distjob.sync.client import Client

# Exit codes. Most names and values follow sysexits.h. EX_LOST: the job was lost, or its command was
# stopped. EX_EVICTED: the request was removed by force while it waited.
EX_USAGE = 2
EX_DATAERR = 65
EX_LOST = 70
EX_OSERR = 71
EX_IOERR = 74
EX_TEMPFAIL = 75
EX_EVICTED = 77
EX_CONFIG = 78

_PREFIX = "distjob: "
_GUEST_NAMES = "distjob.guest_names"
_VM_IN_MESSAGE = re.compile(r"VM '([0-9a-f-]{36})'")
_VERBOSE_FORMAT = "%(asctime)s %(name)s %(levelname)s %(message)s"
_handler: logging.Handler = logging.NullHandler()
_deferred: deque[str] = deque(maxlen=100)
"""The latest lines that `quiet_on_success` has kept from stderr."""
_EXIT_CODES: tuple[tuple[type[DistjobError], int], ...] = (
    (BadRequest, EX_USAGE),
    (RecordError, EX_DATAERR),
    (JobTimeout, EX_TEMPFAIL),
    (JobEvicted, EX_EVICTED),
    (QueueFull, EX_TEMPFAIL),
    (BackendUnavailable, EX_TEMPFAIL),
    (OutcomeUnknown, EX_TEMPFAIL),
    (ConfigError, EX_CONFIG),
)


def exit_code(error: DistjobError) -> int:
    """Return the exit code for an error, or 1 if its type has no specific code."""
    return next((code for error_type, code in _EXIT_CODES if isinstance(error, error_type)), 1)


def fail(text: str, code: int) -> NoReturn:
    """Print an error message on stderr and exit with ``code``."""
    print_message(text)
    raise click.exceptions.Exit(code) from None


def print_message(text: str) -> None:
    """Print one escaped line on stderr, prefixed with ``distjob:``."""
    _print_deferred()
    click.echo(f"{_PREFIX}{printable(_with_names(text))}", err=True)


def print_note(text: str) -> None:
    """Print a note such as "all VMs are idle" on stderr, so that stdout contains only data."""
    click.echo(printable(_with_names(text)), err=True)


def print_result(text: str) -> None:
    """Print one escaped line on stdout that says what a command has done."""
    click.echo(printable(_with_names(text)))


def known_names() -> dict[str, str]:
    """Return the names of the guests that this command has come across, by UUID. Add to it."""
    context = click.get_current_context(silent=True)
    names: dict[str, str] = {} if context is None else context.meta.setdefault(_GUEST_NAMES, {})
    return names


def _with_names(text: str) -> str:
    """Add the guest's name to each ``VM 'UUID'`` in a message."""
    names = known_names()
    return _VM_IN_MESSAGE.sub(
        lambda match: f"{match[0]} ({names[match[1]]})" if names.get(match[1]) else match[0], text
    )


class StdoutError(OSError):
    """Writing to stdout failed, for example because the disk is full."""


class _Stdout(FileIO):
    """Stdout that raises `StdoutError`, to distinguish its errors from those of other files."""

    def write(self, data: ReadableBuffer) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:  # the reader has closed the pipe; click exits quietly
            raise
        except OSError as error:
            raise StdoutError(error.errno, error.strerror) from None


class _Stderr(FileIO):
    """Stderr that ignores write errors, so that a full log disk does not change the exit code."""

    def write(self, data: ReadableBuffer) -> int:
        with suppress(OSError):
            # A child process may have made stderr non-blocking; write() then returns None.
            super().write(data)
        return memoryview(data).nbytes


def prepare_streams() -> None:
    """Make write errors on stdout raise `StdoutError`, and ignore those on stderr."""
    sys.stdout = _rewrap(sys.stdout, _Stdout)
    sys.stderr = _rewrap(sys.stderr, _Stderr)


def _rewrap(stream: TextIO, file_class: type[FileIO]) -> TextIO:
    """Return a text stream on the same descriptor that writes through ``file_class``."""
    if not isinstance(stream, TextIOWrapper):  # None if the stream was closed at startup
        return stream
    file = BufferedWriter(file_class(stream.fileno(), "w", closefd=False))
    errors = "backslashreplace"  # The locale's encoding may lack some characters.
    return TextIOWrapper(file, stream.encoding, errors, line_buffering=stream.line_buffering)


def exit_on_stdout_error(error: StdoutError) -> NoReturn:
    """Report that stdout cannot be written, and exit with `EX_IOERR`."""
    print_message(f"cannot write to stdout: {error.strerror}")
    # Redirect stdout, or the interpreter's final flush would fail again.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.exit(EX_IOERR)


def printable(text: str) -> str:
    """Return ``text`` with Python escape sequences for the characters that stdout cannot show.

    Those are the non-printable characters, and the ones that its encoding lacks.
    """
    if text.isascii() and text.isprintable():  # A listing has ten such values for each job.
        return text
    escaped = "".join(
        char if char.isprintable() else char.encode("unicode_escape", "surrogatepass").decode()
        for char in text
    )
    encoding = stdout_encoding()
    return escaped.encode(encoding, "backslashreplace").decode(encoding)


def stdout_encoding() -> str:
    """Return the normalized name of stdout's encoding, such as ``utf-8``."""
    return codecs.lookup(getattr(sys.stdout, "encoding", None) or "utf-8").name


def log_to_stderr(verbose: int) -> None:
    """Log to stderr from level WARNING, INFO (``verbose`` is 1) or DEBUG (2 or more).

    A verbose call replaces the existing logging configuration. A call with 0 keeps it, if there is
    one.
    """
    global _handler  # noqa: PLW0603  the process has one stderr
    level = {0: logging.WARNING, 1: logging.INFO}.get(verbose, logging.DEBUG)
    _handler = logging.StreamHandler()
    _handler.setFormatter(_VerboseFormatter(_VERBOSE_FORMAT) if verbose else _PlainFormatter())
    logging.basicConfig(level=level, handlers=[_handler], force=verbose > 0)


def mute(matches: Callable[[logging.LogRecord], bool]) -> None:
    """Suppress the log records for which ``matches`` returns True, unless ``-v`` was given."""
    if logging.getLogger().level >= logging.WARNING:
        _handler.addFilter(lambda record: not matches(record))


@contextmanager
def quiet_on_success() -> Iterator[None]:
    """Defer the logged warnings, and drop them if the block succeeds or exits with 0.

    Otherwise cron would mail them after every run. Nothing is deferred on a terminal or with
    ``-v``.
    """
    if logging.getLogger().level < logging.WARNING or os.isatty(2):
        yield
        return

    def defer(record: logging.LogRecord) -> bool:
        if record.levelno > logging.WARNING:
            return True
        _deferred.append(handler.format(record))
        return False

    handler = _handler
    handler.addFilter(defer)
    try:
        yield
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            _print_deferred()
        raise
    finally:
        handler.removeFilter(defer)
        _deferred.clear()


def _print_deferred() -> None:
    with suppress(IndexError):  # Another thread may take the last line.
        while True:
            click.echo(_deferred.popleft(), err=True)


def mute_evictions() -> None:
    """Suppress eviction warnings, for commands that print the removed jobs themselves."""
    mute(lambda record: getattr(record, "event", "") == "Evicted")


def mute_controller_warnings() -> None:
    """Suppress log records that do not concern a command that holds no job.

    These are the warnings about renewals and outages, and the backends' about server configuration.
    Controllers log both, and ``distjob doctor`` reports the latter.
    """
    session_events = {"RenewalFailed", "Renewed", "SessionOpened", "StoreFailed"}
    mute(
        lambda record: (
            (record.levelno == logging.WARNING and record.name.startswith("distjob."))
            or getattr(record, "event", "") in session_events
        )
    )


class _VerboseFormatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802  logging's name
        record.message = printable(record.message)
        return super().formatMessage(record)


class _PlainFormatter(logging.Formatter):
    """Formats a record as ``distjob: MESSAGE``, without repeating a prefix that it already has."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return f"{_PREFIX}{printable(record.message).removeprefix(_PREFIX)}"


@contextmanager
def closing_client(client: Client) -> Iterator[Client]:
    """Yield ``client``. An error while closing it is printed, but does not change the exit code."""
    try:
        yield client
    finally:
        try:
            client.close()
        except DistjobError as error:
            print_message(f"{error}; the session will expire after its TTL")


@contextmanager
def exit_on_signals() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into `SystemExit`, so that cleanup runs as it does after Ctrl-C."""

    def raise_exit(signum: int, _frame: FrameType | None) -> None:
        sys.exit(128 + signum)

    previous = {
        signum: signal.signal(signum, raise_exit)
        for signum in (signal.SIGTERM, signal.SIGHUP)
        if signal.getsignal(signum) is not signal.SIG_IGN
    }
    try:
        yield
    finally:
        for signum, handler in previous.items():
            signal.signal(signum, handler)
