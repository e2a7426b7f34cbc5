"""``distjob sweep``: remove the jobs that dead controllers have left in the store."""

from __future__ import annotations

import click

from distjob._clients.internal import connections
from distjob.cli.names import note_names
from distjob.cli.options.store import Source, store_options
from distjob.cli.output import (
    closing_client,
    exit_on_signals,
    mute_controller_warnings,
    mute_evictions,
    print_note,
    print_result,
)
from distjob.cli.output.rows import describe_job
from distjob.history.protocol import count_deleted
from distjob.hooks import Event, Evicted
from distjob.rules.messages import owner_name
from distjob.sync.client import connect


@click.command()
@store_options
def sweep(source: Source) -> None:
    """Remove the jobs of dead controllers, their permits, and expired histories.

    \b
        distjob sweep

    A dead controller's job blocks nothing, because the next request on its VM removes it. Until
    then, "distjob ls" shows it as "session ended". One of the running controllers sweeps about once
    a minute. A sweep does not remove the jobs of live controllers, or async jobs without an owner
    and their permits.

    The command is needed only if all your controllers exit within two minutes, because running ones
    sweep by themselves. It also removes the histories that have expired, and prints their number.
    So run it daily if such controllers record a history, or accept or reserve jobs.

    Exit code: 0, even if there was nothing to remove.
    """
    mute_evictions()
    mute_controller_warnings()
    events: list[Event] = []  # `Client.sweep` reports resources only to the hooks
    with exit_on_signals(), closing_client(connect(source, hooks=[events.append])) as client:
        swept = client.sweep()
        note_names(client, swept)
        histories = sum(count_deleted(shard.state) for shard in connections(client))
    lines = [
        f"VM {vm.vm!r}: removed: {describe_job(job)}"
        for vm in swept
        for job in (*vm.holders, *vm.waiters)
    ]
    lines += [
        f"resource {event.vm!r}: removed: {event.job} of {owner_name(event.owner)}, api"
        f" {event.api}, {event.seconds:.1f} s, token {event.token or '-'}, ticket {event.ticket}"
        for event in events
        if isinstance(event, Evicted) and event.resource and event.how != "orphaned"
    ]
    if histories:
        lines.append(f"removed {histories} expired {'history' if histories == 1 else 'histories'}")
    for line in lines:
        print_result(line)
    if not lines:
        print_note("nothing to remove")
