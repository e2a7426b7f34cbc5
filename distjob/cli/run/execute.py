"""A command that runs only while a lease is held, and what is said when the lease is lost.

It decides what the command finds in its environment, and the exit code. What becomes of the job
afterwards is the caller's; that no process of the command outlives the lease is supervise.py's and
warden.py's work.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from distjob.cli.output import EX_LOST, EX_OSERR, EX_TEMPFAIL, fail, say
from distjob.cli.run.supervise import RENEWAL, Outcome, supervise
from distjob.cli.run.watchdog import Policy, restore_locale
from distjob.client import Client, connect
from distjob.config import Settings
from distjob.errors import DistjobError, LeaseLost
from distjob.hooks import Event, Waiting
from distjob.hooks.logs import LogHook
from distjob.lease import AsyncJobLease, Lease, Leases
from distjob.rules.messages import owner_name

_TOLD = re.compile(r"DISTJOB_(COUNT|PHASE|PROGRESS|ABORT|(VM|JOB|SLOT|TOKEN|FENCE)(_\d+)?)")
"""Variables that a `run` or an `adopt` around this one has set, of a job of its own."""
_NOT_RUN = {errno.ENOENT: 127, errno.ENOTDIR: 127}


def check_system() -> None:
    """Fail where no warden can be."""
    if not sys.platform.startswith("linux"):
        fail("running a command under a job needs Linux", EX_OSERR)


def inherited_descriptors() -> list[int]:
    """Return the open files above stderr that this process was started with.

    Call it before connecting: a client library may open descriptors that are inheritable, too.
    """
    found = []
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the descriptor of the listing itself
            if int(entry.name) > 2 and os.get_inheritable(int(entry.name)):
                found.append(int(entry.name))
    return found


def hold(
    client: Client,
    lease: Lease | Leases,
    command: tuple[str, ...],
    *,
    settings: Settings,
    finish: Callable[[int], None],
    policy: Policy,
    descriptors: Sequence[int],
    **more: str,
) -> int:
    """Run ``command`` while ``lease`` is held, and return the exit code.

    The code is 0 only if the store has confirmed that the job was held until the command ended.

    ``finish`` is given the exit code, and ends or detaches the job. ``descriptors``: open files
    that the command inherits. ``more``: variables of the environment, beside VM, job, token and
    fence. An abort stops the command, unless the command is started with it in ``DISTJOB_ABORT``.
    """
    each = [lease] if isinstance(lease, Lease) else list(lease.values())
    abortable = [one for one in each if isinstance(one, AsyncJobLease)]
    ttl = settings.session.ttl
    for one in each:
        one._renew_every(RENEWAL * ttl)  # noqa: SLF001
    try:
        outcome = supervise(
            lease,
            ttl,
            command,
            _environment(each) | more,
            say,
            name=_name(each),
            policy=policy,
            descriptors=descriptors,
            abortable=[] if more.get("DISTJOB_ABORT") else abortable,
        )
    except OSError as error:
        fail(f"no process can be started: {error}", EX_OSERR)
    reported = outcome.forced or outcome.late
    if reported:
        _tell_loss(client, each, outcome)
    code = _code(outcome, command[0])
    if reported and lease.lost:
        return code
    try:
        lease.check()
        finish(code)
    except DistjobError as error:
        say(str(error))
        if code == 0:
            say("the command exited with 0, but the job may have been lost before that")
            return EX_LOST
    return code


def _environment(leases: Sequence[Lease]) -> dict[str, str]:
    """That of this process, and what the command is told of its jobs.

    Of several VMs there is none that a script could take for the only one.
    """
    inherited = {name: text for name, text in os.environ.items() if not _TOLD.fullmatch(name)}
    told = {"DISTJOB_COUNT": str(len(leases))}
    for number, lease in enumerate(leases, 1):
        for ending in ("", f"_{number}") if len(leases) == 1 else (f"_{number}",):
            told[f"DISTJOB_VM{ending}"] = lease.vm
            told[f"DISTJOB_JOB{ending}"] = lease.job
            told[f"DISTJOB_SLOT{ending}"] = lease.slot.value
            told[f"DISTJOB_TOKEN{ending}"] = str(lease.token)
            told[f"DISTJOB_FENCE{ending}"] = str(lease.fence)
    restore_locale(inherited)
    return inherited | told


def _name(leases: Sequence[Lease]) -> str:
    vms = ", ".join(repr(lease.vm) for lease in leases)
    if len(leases) == 1:
        return f"VM {vms}: the lease of {leases[0].job}"
    return f"VMs {vms}: one of the leases of {leases[0].job}"


def _code(outcome: Outcome, program: str) -> int:
    if outcome.orphaned:
        say("the command's warden was killed, and so the command was, too")
        return EX_LOST
    if outcome.failure:
        quoted = " " in program and outcome.failure == errno.ENOENT
        advice = "; this is one word: leave out the quotes, or write sh -c '...'" if quoted else ""
        say(f"{program}: {os.strerror(outcome.failure)}{advice}")
        return _NOT_RUN.get(outcome.failure, 126)
    if outcome.late:
        return EX_TEMPFAIL
    if outcome.forced or outcome.timed_out or outcome.aborted:
        return EX_LOST
    code = os.waitstatus_to_exitcode(outcome.status or 0)
    if code == 0 and outcome.cut_short:
        return EX_LOST
    return code if code >= 0 else 128 - code


def _tell_loss(client: Client, leases: Sequence[Lease], outcome: Outcome) -> None:
    """Why the leases that are lost are and, as far as can be seen, to whom."""
    what = "the command was stopped in time"
    if outcome.late:
        what = "the command was not started"
    elif outcome.overdue:
        what = "the command was stopped TOO LATE, only its fence tells it from the next holder"
    lost = [lease for lease in leases if lease.lost]
    if not lost:
        say(f"{_name(leases)} was not renewed in time; {what}")
    for lease in lost or leases:
        try:
            lease.check()
        except LeaseLost as error:
            say(f"{error}; {what}")
        _tell_holder(client, lease)


def _tell_holder(client: Client, lease: Lease) -> None:
    """Who holds the VM now."""
    try:
        found = client.status(lease.vm)
    except DistjobError as error:
        say(f"who holds the VM now can't be seen: {error}")
        return
    for other in found.holders:
        if other.alive and other.token != lease.token:
            who = f"{other.controller} ({other.host}, pid {other.pid})"
            say(f"VM {lease.vm!r}: {who} holds {other.job} now, token {other.token}")


def _tell_wait(event: Event) -> None:
    """Tell a person whom it waits for: it would seem to hang."""
    if isinstance(event, Waiting) and sys.stderr.isatty():
        them = (f"{one.job} of {owner_name(one.owner)}, {one.api}" for one in event.blockers)
        say(f"VM {event.vm!r}: {event.job} waits for {'; '.join(them) or 'others that wait'}")


@contextmanager
def connected(settings: Settings) -> Iterator[Client]:
    """A client; that it can't be closed in good order does not change the exit code."""
    client = connect(settings, hooks=[LogHook(), _tell_wait])
    try:
        yield client
    finally:
        try:
            client.close()
        except DistjobError as error:
            say(f"{error}; the session ends by itself, with its TTL")
