"""``distjob libvirt hook``: the logic of libvirt's hook. Its settings are in the environment.

``call HOOK DAEMON_PID HOOK_PID NAME OPERATION`` is run by deploy/libvirt/distjob-hook, with the
guest's XML on stdin. ``prepare`` precedes a boot, restore, revert or incoming migration, and claims
the guest; so does ``reconnect``, for a running guest. ``release`` removes the claim. ``migrate``
prints the XML with a mark (see distjob/placement/incoming.py). The verdict is an exit code that no
failure of Python produces. The hook must not call libvirt, because libvirt is waiting for it.

``start|incoming|reconnect|release UUID NAME`` is run by the shell hook of 0.3.0. It prints the
verdict, ``allow`` or ``refuse``. No verdict means that the store was unreachable.

Every start waits for this module, so it does not import click, and ``migrate`` imports no client.
"""

from __future__ import annotations

import os
import re
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from shlex import quote
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from distjob.errors import BackendUnavailable, ConfigError, DistjobError, OutcomeUnknown, WrongJob
from distjob.placement.guest_xml import GuestXML
from distjob.placement.incoming import Caller, GuestState

if TYPE_CHECKING:
    from distjob.client import Client
    from distjob.config import Settings
    from distjob.rules.status import JobStatus

_Source = str | os.PathLike[str] | None
_ALLOW, _REFUSE = 10, 11
# The jobs whose holder may start a guest, as `JobStatus.job` names them.
_START_JOBS = frozenset(
    (
        "async start",
        "async migration out",
        "async migration in",
        "async snapshot",  # libvirt starts QEMU to delete an external snapshot of a stopped guest
        "async maintenance",
        "modify",
        "modify + agent query",
        "modify + agent modify",
    )
)


class _Request(NamedTuple):
    """A request to the store. ``advice`` replaces the usual advice if another host has a claim."""

    action: str
    vm: str
    name: str
    advice: str = ""


def main(arguments: Sequence[str], source: _Source = None) -> NoReturn:
    """Run the operation, and exit with its verdict."""
    match arguments:
        case [
            "call",
            hook,
            daemon,
            pid,
            name,
            "migrate" | "prepare" | "reconnect" | "release" as operation,
        ]:
            try:
                allowed = _call(Caller(hook, daemon, pid, os.environ), operation, name, source)
            except DistjobError as error:
                allowed = _allows(error)
            code = _ALLOW if allowed else _REFUSE
        case ["start" | "incoming" | "reconnect" | "release" as action, vm, name]:
            code = _answer_shell_hook(_Request(action, vm, name), source)
        case _:
            _print_error("this command is for libvirt's hook, deploy/libvirt/distjob-hook")
            sys.exit(2)
    sys.stdout.flush()
    os._exit(code)  # Python's cleanup would take 0.1 s, or wait for a silent store


def host_name(settings: Mapping[str, str]) -> str:
    """Return the name under which this host claims guests, given the hook's settings.

    Raises:
        ConfigError: The host has no name of its own. Hosts that share a name would admit each
            other's guests.
    """
    if name := settings.get("DISTJOB_HOST"):
        return name
    name = socket.gethostname()
    if name.partition(".")[0] in ("", "localhost", "(none)"):
        raise ConfigError(
            f"the host name {name!r} is not unique; set DISTJOB_HOST in the hook's distjob.conf"
        )
    return name


def _call(caller: Caller, operation: str, name: str, source: _Source) -> bool:
    """Handle a call from libvirt, and return whether its operation may proceed."""
    patience = _seconds("DISTJOB_HOOK_PATIENCE", 10)
    guest = GuestXML(sys.stdin.buffer.read())
    request = _Request("start" if operation == "prepare" else operation, guest.uuid, name)
    if _is_on("DISTJOB_HOOK_PLACEMENT"):
        state = GuestState(caller, guest, name)
        if operation == "migrate":
            sys.stdout.buffer.write(guest.with_mark(state.expect_migration()))
            return True
        if operation == "prepare":
            timeout = _seconds("DISTJOB_HOOK_MIGRATION_TIMEOUT", 10)
            incoming, advice = state.match_migration(timeout)
            request = _Request("incoming" if incoming else "start", guest.uuid, name, advice)
    error = _ask_within(patience, request, _load(source))
    allowed = _allows(error)
    if not _is_outage(error):
        return allowed
    if operation != "prepare":
        _print_error(
            f"cannot update the placement of {guest.uuid}; distjob libvirt sync will repair it"
        )
        return False
    choice = os.environ.get("DISTJOB_HOOK_NO_STORE") or "refuse"
    _print_error(
        f"cannot read the state of {name} ({guest.uuid}) from the store;"
        f" DISTJOB_HOOK_NO_STORE={choice}"
    )
    return choice == "allow"


def _answer_shell_hook(request: _Request, source: _Source) -> int:
    """Print the verdict for the hook of 0.3.0, which has its own timeout. Return the exit code."""
    codes = []

    def answer(error: Exception | None) -> None:
        codes.append(0 if _allows(error) else 1)
        if not _is_outage(error):
            print("refuse" if error else "allow", flush=True)

    try:
        _ask(request, _load(source), answer)
    except Exception as error:  # noqa: BLE001  without a verdict, that hook assumes an outage
        answer(error)
    return codes[0]


def _ask_within(seconds: float, request: _Request, settings: Settings) -> Exception | None:
    """Make the request and return its error, if any. A store that is too slow is unreachable."""
    import distjob.placement.host  # noqa: F401  the time for imports is not the store's

    answers: list[Exception | None] = []
    # A signal could not interrupt a DNS lookup or a wait inside SQLite.
    thread = threading.Thread(target=_ask, args=(request, settings, answers.append), daemon=True)
    thread.start()
    thread.join(seconds or None)  # as for timeout(1), 0 means no limit
    if answers:
        return answers[0]
    return BackendUnavailable(f"the store did not answer in {seconds:g} s (DISTJOB_HOOK_PATIENCE)")


def _ask(request: _Request, settings: Settings, answer: Callable[[Exception | None], None]) -> None:
    """Make the request, and pass its error or None to ``answer``.

    The answer is given before the client is closed, so that a later failure cannot change it.
    """
    from distjob.client import connect

    client = None
    try:
        client = connect(settings)
        _run(client, request)
    except Exception as error:  # noqa: BLE001  a bug must not pass for an outage
        answer(error)
    else:
        answer(None)
    if client is not None:
        with suppress(BackendUnavailable, OutcomeUnknown):  # the session expires
            client.close()


def _load(source: _Source) -> Settings:
    """Return the settings of the store."""
    import logging

    from distjob.config import load

    # libvirt puts stderr into its error message, where warnings about the store would mislead.
    logging.getLogger("distjob").setLevel(logging.ERROR)
    try:
        if source is None and os.environ.get("DISTJOB_CONFIG") == "":  # a warning would not show
            raise ConfigError("DISTJOB_CONFIG is empty")
        return load(source)
    except ConfigError as error:
        raise ConfigError(f"{error}; check DISTJOB_CONFIG in the hook's distjob.conf") from error


def _run(client: Client, request: _Request) -> None:
    """Check the job and update the claim. Raise the reason for a refusal."""
    from distjob.placement.host import Host

    action, vm, name, advice = request
    starts = action in ("start", "incoming")
    needs_job = starts and _is_on("DISTJOB_HOOK_REQUIRE_JOB")
    if needs_job and not any(map(_allows_start, client.status(vm).holders)):
        raise WrongJob(
            f"no job is held that allows starting {quote(name)} ({vm}). Start it through a"
            " controller that uses distjob, or run:"
            f" distjob run --async start {quote(vm)} -- virsh start {quote(vm)}"
        )
    if not _is_on("DISTJOB_HOOK_PLACEMENT"):
        return
    host = Host(client, host_name(os.environ))
    if starts:
        host.start(vm, name, incoming=action == "incoming", advice=advice)
    elif action == "reconnect":
        host.confirm(vm, name)
    else:
        host.release(vm)


def _allows(error: Exception | None) -> bool:
    """Print ``error``, and return whether there is none."""
    if error is not None:
        _print_error(str(error) if isinstance(error, DistjobError) else repr(error))
    return error is None


def _is_outage(error: Exception | None) -> bool:
    """Return whether the store was unreachable. A full store has answered, with a refusal."""
    return isinstance(error, OutcomeUnknown) or (
        isinstance(error, BackendUnavailable) and not error.full
    )


def _is_on(name: str) -> bool:
    value = os.environ.get(name) or "yes"
    if value not in ("yes", "no"):
        raise ConfigError(f"{name} must be yes or no, got {value!r}; check the hook's distjob.conf")
    return value == "yes"


def _seconds(name: str, default: int) -> float:
    """Return a duration from the settings. As for timeout(1), it may have a unit."""
    value = os.environ.get(name) or str(default)
    found = re.fullmatch(r"(\d+\.?\d*|\.\d+)([smhd]?)", value.strip())
    if not found:
        raise ConfigError(
            f"{name} must be a number of seconds, got {value!r}; check the hook's distjob.conf"
        )
    return min(
        float(found[1]) * {"m": 60, "h": 3600, "d": 86400}.get(found[2], 1), threading.TIMEOUT_MAX
    )


def _allows_start(job: JobStatus) -> bool:
    """Return whether a guest may start under ``job``.

    ``distjob hold`` makes a maintenance job without an owner, so that job needs no live session.
    """
    on_hold = job.job == "async maintenance" and job.left == "detached"
    return on_hold or (job.alive and job.job in _START_JOBS)


def _print_error(text: str) -> None:
    print(f"distjob: {text}", file=sys.stderr, flush=True)
