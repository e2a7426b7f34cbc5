"""``distjob retry``: give new attempts to a job that was given up."""

from __future__ import annotations

import click

from distjob._clients.internal import run_on_shard_of
from distjob.cli.names import advising_uuid, resolve
from distjob.cli.options.store import Source, store_options
from distjob.cli.options.targets import ticket_option, vm_argument
from distjob.cli.output import (
    closing_client,
    exit_on_signals,
    mute_controller_warnings,
    print_result,
)
from distjob.rules.messages import status_title
from distjob.sync.client import connect
from distjob.worker.retry import retry as retry_job


@click.command()
@vm_argument()
@ticket_option
@store_options
def retry(vm: str, ticket: str | None, source: Source) -> None:
    """Give new attempts to the job of VM that the workers have given up.

    \b
        distjob retry vm-42

    The job keeps its ticket, phase, permits and any request to abort it. First remove the cause of
    its error, which "distjob status VM" shows. To end the job instead, use "distjob discard".

    Exit codes: 0 on success; 1 if no job is given up, it has an owner, or --ticket names another
    job.
    """
    mute_controller_warnings()
    with exit_on_signals(), closing_client(connect(source)) as client:
        vm = resolve(client, vm)
        with advising_uuid(client, vm):
            job = run_on_shard_of(client, vm, lambda state: retry_job(state, vm, ticket))
    abort = "; the request to abort it remains" if job.abort else ""
    print_result(f"VM {vm!r}: {status_title(job)} waits for a worker again{abort}")
