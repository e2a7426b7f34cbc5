"""``distjob hold``: a person keeps jobs off a VM, for as long as it takes.

It decides what such a hold is: an async job of type maintenance without an owner, which lets in
queries. It ends by ``distjob discard``, never by itself: whoever is late is not to be surprised.
"""

from __future__ import annotations

import getpass
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from shlex import quote

import click

from distjob import clock
from distjob.cli.options import ParamType, Seconds, Source, store_options, vm_argument
from distjob.cli.output import fail, printable, say, terminable
from distjob.cli.rows import is_hold
from distjob.cli.run.execute import connected
from distjob.config import load
from distjob.errors import DistjobError
from distjob.lease import AsyncJobLease
from distjob.rules.jobs import AsyncJob, Job, OnOwnerLoss
from distjob.validation import check_label


class _Moment(ParamType):
    """``2h``, ``18:30``, ``2026-12-24`` or ``2026-12-24T18:30``, to come."""

    name = "moment"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> datetime:
        """In the local time zone, if it names none."""
        now = datetime.fromtimestamp(clock.wall()).astimezone()
        text = str(value).strip()
        if re.fullmatch(r"\d{1,2}:\d\d", text):
            hour, minute = map(int, text.split(":"))
            if hour > 23 or minute > 59:
                self.fail(f"{value!r} is no time of a day", param, ctx)
            when = now.replace(hour=hour, minute=minute, second=0, microsecond=0)
            return when if when > now else when + timedelta(days=1)
        try:
            moment = _moment(text) or now + timedelta(seconds=Seconds().convert(value, param, ctx))
        except OverflowError:
            self.fail(f"{value!r} is beyond all calendars", param, ctx)
        if moment <= now:
            self.fail(f"{value!r} is over", param, ctx)
        return moment


def _moment(text: str) -> datetime | None:
    """The date, with or without a time of day; None if it is none."""
    try:
        return datetime.fromisoformat(text).astimezone()
    except ValueError:
        return None


@click.command()
@vm_argument()
@click.option("--reason", required=True, help="Why; others see it.")
@click.option(
    "--until", type=_Moment(), metavar="T", help="Until when, for people: 2h, 18:30, 2026-12-24."
)
@click.option("--wait", type=Seconds(), metavar="S", help="How long to wait for running jobs.")
@store_options
def hold(vm: str, reason: str, until: datetime | None, wait: float | None, source: Source) -> None:
    """Keep jobs off VM while you work on it.

    \b
        distjob hold vm-42 --reason "new disk, ask Eve" --until 2h
        distjob discard vm-42

    Waits until the running jobs have ended, and returns. From then on only queries, destroy and
    jobs of the guest agent can begin. All others are told the reason and --until.

    The hold ends with "distjob discard VM", never by itself: --until is information for people. It
    needs no process. "distjob ls --held" shows all holds.

    Exit code 0; 1 if somebody holds VM already; 75 if a job did not end in time.
    """
    phase = check_label("a reason", reason if until is None else f"{reason}; until {_shown(until)}")
    with terminable(), connected(load(source)) as client:
        running = client.status(vm).long
        if running is not None and is_hold(running):
            fail(f"VM {vm!r} is held already: {running.api}: {running.phase}", 1)
        lease = client.begin_async(
            vm,
            AsyncJob.MAINTENANCE,
            on_owner_loss=OnOwnerLoss.ORPHAN,
            api=f"held by {_person()}",
            wait=wait,
        )
        with _all_or_nothing(lease):
            lease.set_phase(phase)
            lease.allow(Job.QUERY)
            lease.detach()
    click.echo(printable(f"VM {vm!r} is held: {phase}. To end it: distjob discard {quote(vm)}"))


@contextmanager
def _all_or_nothing(lease: AsyncJobLease) -> Iterator[None]:
    """No hold stays that does not say why."""
    try:
        yield
    except BaseException:
        try:
            lease.end()
        except DistjobError as error:
            say(f"{error}; if a hold without a reason stays: distjob discard {quote(lease.vm)}")
        raise


def _shown(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%d %H:%M %Z").strip()


def _person() -> str:
    """Who typed it, also behind sudo: others are to ask a person, not root."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (OSError, KeyError):  # KeyError: Python 3.12 and before
        return "somebody"
