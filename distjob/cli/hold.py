"""``distjob hold``: put a VM on hold for manual work.

A hold is a detached async job of type maintenance whose mask allows queries. Only ``distjob
discard`` releases it. It never expires, so that an operator whose work takes longer than planned
stays protected. The reason for the hold is stored as the job's phase.
"""

from __future__ import annotations

import getpass
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from shlex import quote

import click

from distjob._util import clock
from distjob._util.labels import check_label
from distjob.cli.names import resolve_for_begin
from distjob.cli.options.store import Source, store_options
from distjob.cli.options.targets import vm_argument
from distjob.cli.options.types import ParamType, Seconds, Wait
from distjob.cli.output import exit_on_signals, fail, print_message, printable
from distjob.cli.run.execute import open_client
from distjob.config._selection import load_selected
from distjob.errors import BadRequest, DistjobError
from distjob.history.times import parse_time
from distjob.placement.twins import begin_async_jobs
from distjob.rules.jobs import AsyncJob, Job
from distjob.rules.messages import HOLD_API_PREFIX
from distjob.sync.lease import AsyncJobLease


class _FutureTime(ParamType):
    """A time in the future: ``2h``, ``18:30``, ``2026-12-24`` or ``2026-12-24T18:30``."""

    name = "time"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> datetime:
        """Parse the time. Without a time zone, it is local time."""
        now = datetime.fromtimestamp(clock.wall()).astimezone()
        text = str(value).strip()
        if re.fullmatch(r"\d{1,2}:\d\d", text):
            hour, minute = map(int, text.split(":"))
            if hour > 23 or minute > 59:
                self.fail(f"{value!r} is not a valid time of day", param, ctx)
            when = now.replace(hour=hour, minute=minute, second=0, microsecond=0)
            return when if when > now else when + timedelta(days=1)
        try:
            moment = _parse_datetime(text) or now + timedelta(
                seconds=Seconds(long=True).convert(value, param, ctx)
            )
        except BadRequest as error:
            self.fail(str(error), param, ctx)
        except OverflowError:
            self.fail(f"{value!r} is too far in the future", param, ctx)
        if moment <= now:
            self.fail(f"{value!r} is not in the future", param, ctx)
        return moment


def _parse_datetime(text: str) -> datetime | None:
    """Parse a date with an optional time of day. Return None if ``text`` is not one."""
    if " " in text and ":" in text and re.search(r"\b\d{4}\b", text):
        return datetime.fromtimestamp(parse_time(text, "it").start).astimezone()
    try:
        return datetime.fromisoformat(text).astimezone()
    except ValueError:
        return None


@click.command()
@vm_argument()
@click.option("--reason", required=True, help="The reason, which is shown to blocked requests.")
@click.option(
    "--until", type=_FutureTime(), metavar="T", help="Expected end: 2h, 18:30, 2026-12-24."
)
@click.option("--wait", type=Wait(), metavar="S", help="How long to wait for running jobs.")
@store_options
def hold(vm: str, reason: str, until: datetime | None, wait: float | None, source: Source) -> None:
    """Put VM on hold, to block jobs during manual work.

    \b
        distjob hold vm-42 --reason "new disk, ask Eve" --until 2h
        distjob discard vm-42

    Waits until the running jobs have ended, and returns. From then on only query, destroy and
    guest agent jobs can begin. Other requests wait, and their timeout error shows the reason and
    --until.

    The hold needs no running process, and never expires: --until is only displayed. Release the
    hold with "distjob discard VM". "distjob ls --held" lists all holds.

    For a libvirt guest, give its UUID, or its name if this is the guest's host.

    Warning: A hold does not stop libvirt's autostart. Before work on a disk, run "virsh autostart
    --disable", or a reboot of the host starts the guest on the half-changed disk.

    Exit codes: 0 on success; 1 if VM is already on hold; 75 if a running job did not end in time.
    """
    phase = check_label(
        "a reason", reason if until is None else f"{reason}; until {_format_time(until)}"
    )
    with exit_on_signals(), open_client(load_selected(source)) as client:
        labels = resolve_for_begin(client, [vm], report_unknown=True)
        for name in labels:
            # ``long`` is the VM's async job, if it has one.
            running = client.status(name).long
            if running is not None and running.on_hold:
                user = running.api.removeprefix(HOLD_API_PREFIX)
                fail(f'VM {name!r} is already on hold by {user}: "{running.phase}"', 1)
        api = f"{HOLD_API_PREFIX}{_user_name()}"
        leases = begin_async_jobs(
            client, labels, AsyncJob.MAINTENANCE, orphaning=labels, api=api, wait=wait
        )
        with _end_on_error(vm, leases.values()):
            for lease in leases.values():
                lease.set_phase(phase)
                lease.allow(Job.QUERY)
            for lease in leases.values():
                lease.detach()
    guest = "".join(f" (guest {name})" for name in labels if name != vm)
    release = f"distjob discard {quote(vm)}"
    click.echo(printable(f'VM {vm!r}{guest} is on hold: "{phase}". Release it with: {release}'))


@contextmanager
def _end_on_error(vm: str, leases: Iterable[AsyncJobLease]) -> Iterator[None]:
    """End the jobs if the block fails, so that no hold remains without a reason."""
    try:
        yield
    except BaseException:
        for lease in leases:
            try:
                lease.end()
            except DistjobError as error:
                print_message(f"{error}; if the VM stays on hold, run: distjob discard {quote(vm)}")
        raise


def _format_time(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%d %H:%M %Z").strip()


def _user_name() -> str:
    """Return the name of the user to contact about the hold: under sudo, the invoking user."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (OSError, KeyError):  # KeyError: Python 3.12 and before
        return "unknown"
