"""The ``distjob run`` subcommand: parse the options, begin the jobs, and run the command.

A sync job is short, an async job is long (such as a backup), and an agent job is for the VM's guest
agent. A VM has one *slot* for each of these kinds, which holds one job. The *token* is a number
that is higher for later grants. The *fence* is a string with the smallest valid token of every
slot; a guard uses it to refuse earlier holders. An *evicted* job was removed by force.
"""

from __future__ import annotations

import sys
from math import inf

import click

from distjob.cli.names import resolve_for_begin
from distjob.cli.options import (
    EnumChoice,
    Seconds,
    Source,
    WrapperCommand,
    stop_options,
    store_options,
    vms_argument,
)
from distjob.cli.output import exit_on_signals, quiet_on_success
from distjob.cli.run.execute import (
    inherited_descriptors,
    open_client,
    require_linux,
    run_under_lease,
)
from distjob.cli.run.watchdog import Policy
from distjob.config import load
from distjob.lease import Leases
from distjob.rules.jobs import PLAIN_JOBS, AgentJob, AnyJobLike, AsyncJob, Job
from distjob.validation import check_vm


@click.command(cls=WrapperCommand)
@vms_argument()
@click.option("--job", type=EnumChoice(PLAIN_JOBS), help="The sync job to hold.")
@click.option("--agent", type=EnumChoice(AgentJob), help="The guest agent's job to hold.")
@click.option("--async", "kind", type=EnumChoice(AsyncJob), help="The async job to hold.")
@click.option(
    "--mask",
    type=EnumChoice(PLAIN_JOBS),
    multiple=True,
    help="A sync job type to allow during the async job; can be repeated.",
)
@click.option("--wait", type=Seconds(), metavar="S", help="How long to wait for the job.")
@click.option(
    "--hold", "max_hold", type=Seconds(), default=inf, metavar="S", help="Stop COMMAND after S."
)
@stop_options
@click.option("--api", default="", help="A name for the operation, shown to waiters.")
@store_options
def run(
    *,
    vms: tuple[str, ...],
    command: tuple[str, ...],
    job: str | None,
    agent: str | None,
    kind: str | None,
    mask: tuple[str, ...],
    wait: float | None,
    max_hold: float,
    kill_after: float,
    leave_running: bool,
    api: str,
    source: Source,
) -> None:
    """Run COMMAND while holding a job on one or more VMs.

    \b
        distjob run vm-42 --job modify -- virsh attach-disk vm-42 /dev/sdb vdb
        distjob run vm-42 --async backup --wait 600 -- ./backup.sh vm-42
        distjob run vm-42 vm-43 --job modify -- ./swap-disks.sh

    Give --job, --agent (or both), or --async.

    COMMAND gets the variables DISTJOB_VM, DISTJOB_JOB, DISTJOB_SLOT, DISTJOB_TOKEN and
    DISTJOB_FENCE. With several VMs, either all jobs are acquired or none. The variables are then
    numbered in the order of the arguments (DISTJOB_VM_1, DISTJOB_VM_2, ...), and DISTJOB_COUNT is
    the number of VMs.

    All processes of COMMAND are stopped before another controller can get the job, even if this
    process is killed or the store is unreachable. Work that they have started elsewhere (through
    systemd, docker or ssh) continues: protect the resource with "distjob guard admit".

    The job is held until the background processes of COMMAND have exited, too. To start a daemon,
    give --leave-running. "distjob abort" sends SIGTERM to all processes of COMMAND.

    Exit codes: that of COMMAND, or 128+N after signal N; 70 if the job was lost or aborted, --hold
    expired, or the store did not confirm the job's end; 75 if the job did not begin in time; 77 if
    the request was evicted; 78 if the settings are invalid; 126 if COMMAND cannot be executed; 127
    if it was not found.
    """
    if kind and (job or agent):
        raise click.UsageError("--async cannot be combined with --job or --agent")
    if not (kind or job or agent):
        raise click.UsageError("no job type given: use --job, --agent or --async")
    if mask and not kind:
        raise click.UsageError("--mask needs --async")
    if mask and len(vms) > 1:
        raise click.UsageError("--mask works with one VM only")
    if max_hold <= 0:
        raise click.UsageError(f"--hold must be greater than 0, got {max_hold:g}")
    require_linux()
    descriptors = inherited_descriptors()
    settings = load(source)
    for vm in vms:
        check_vm(vm)  # Its warning must not be deferred: another spelling is another lock.
    with quiet_on_success(), exit_on_signals(), open_client(settings) as client:
        labels = resolve_for_begin(client, vms)
        vms = tuple(labels)
        if kind and mask:
            allowed, [vm] = [Job(name) for name in mask], vms
            lease = client.begin_async(
                vm, AsyncJob(kind), mask=allowed, api=api, labels=labels[vm], wait=wait
            )
            leases = Leases({vm: lease})
        else:
            requests = dict.fromkeys(vms, _job_type(job, agent, kind))
            leases = client.begin_many(requests, api=api, labels=labels, wait=wait)
        policy = Policy(max_hold, kill_after, leave_running)
        code = run_under_lease(
            client,
            leases,
            command,
            settings=settings,
            finish=lambda _code: leases.end(),
            policy=policy,
            descriptors=descriptors,
        )
        sys.exit(code)


def _job_type(job: str | None, agent: str | None, kind: str | None) -> AnyJobLike:
    """Return the job type that ``--job``, ``--agent`` and ``--async`` select."""
    if kind:
        return AsyncJob(kind)
    if job and agent:
        return Job(job), AgentJob(agent)
    return Job(job) if job else AgentJob(agent or "")
