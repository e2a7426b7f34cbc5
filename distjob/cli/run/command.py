"""``distjob run``: a command that runs only while its job is held. It decides what is begun."""

from __future__ import annotations

import sys
from math import inf

import click

from distjob.cli.options import (
    Runs,
    Seconds,
    Source,
    Words,
    stop_options,
    store_options,
    vms_argument,
)
from distjob.cli.output import terminable
from distjob.cli.run.execute import check_system, connected, hold, inherited_descriptors
from distjob.cli.run.watchdog import Policy
from distjob.config import load
from distjob.lease import Leases
from distjob.rules.jobs import PLAIN_JOBS, AgentJob, AnyJobLike, AsyncJob, Job


@click.command(cls=Runs)
@vms_argument()
@click.option("--job", type=Words(PLAIN_JOBS), help="The sync job to hold.")
@click.option("--agent", type=Words(AgentJob), help="The guest agent's job to hold.")
@click.option("--async", "kind", type=Words(AsyncJob), help="The async job to hold.")
@click.option(
    "--mask",
    type=Words(PLAIN_JOBS),
    multiple=True,
    help="A sync job that may begin meanwhile; can be repeated.",
)
@click.option("--wait", type=Seconds(), metavar="S", help="How long to wait for the job.")
@click.option(
    "--hold", "most", type=Seconds(), default=inf, metavar="S", help="Stop COMMAND after S."
)
@stop_options
@click.option("--api", default="", help="What you do; those who wait see it.")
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
    most: float,
    kill_after: float,
    leave_running: bool,
    api: str,
    source: Source,
) -> None:
    """Run COMMAND while a job is held, on one VM or on several.

    \b
        distjob run vm-42 --job modify -- virsh attach-disk vm-42 /dev/sdb vdb
        distjob run vm-42 --async backup --wait 600 -- ./backup.sh vm-42
        distjob run vm-42 vm-43 --job modify -- ./swap-disks.sh

    Give --job, --agent (or both), or --async.

    COMMAND gets the variables DISTJOB_VM, DISTJOB_JOB, DISTJOB_SLOT, DISTJOB_TOKEN and
    DISTJOB_FENCE. With several VMs, all jobs are held or none. Then the variables are DISTJOB_VM_1,
    DISTJOB_VM_2 and so on, in your order, and DISTJOB_COUNT.

    All processes of COMMAND are stopped before another controller can get the job, even if this
    process is killed, or the store can't be reached. What they have started elsewhere (by systemd,
    docker or ssh) goes on: protect the resource by "distjob guard admit".

    The job is held until the background processes of COMMAND have exited, too. To start a daemon,
    give --leave-running. "distjob abort" sends SIGTERM to all processes of COMMAND.

    Exit code: that of COMMAND, or 128+N after signal N. 70: the job was lost or aborted, --hold was
    over, or the store did not confirm the job's end. 75: the job did not begin in time. 77: the
    request was evicted. 78: wrong settings. 126, 127: COMMAND can't be executed, or was not found.
    """
    if kind and (job or agent):
        raise click.UsageError("give --async, or --job and --agent, not both")
    if not (kind or job or agent):
        raise click.UsageError("which job? give --job, --agent or --async")
    if mask and not kind:
        raise click.UsageError("--mask needs --async")
    if mask and len(vms) > 1:
        raise click.UsageError("--mask works with one VM only")
    if most <= 0:
        raise click.UsageError("--hold needs a time above 0")
    check_system()
    descriptors = inherited_descriptors()
    settings = load(source)
    with terminable(), connected(settings) as client:
        if kind and mask:
            lets_in, [vm] = [Job(one) for one in mask], vms
            lease = client.begin_async(vm, AsyncJob(kind), mask=lets_in, api=api, wait=wait)
            leases = Leases({vm: lease})
        else:
            wanted = dict.fromkeys(vms, _job(job, agent, kind))
            leases = client.begin_many(wanted, api=api, wait=wait)
        end = lambda _code: leases.end()  # noqa: E731
        policy = Policy(most, kill_after, leave_running)
        code = hold(
            client,
            leases,
            command,
            settings=settings,
            finish=end,
            policy=policy,
            descriptors=descriptors,
        )
    sys.exit(code)


def _job(job: str | None, agent: str | None, kind: str | None) -> AnyJobLike:
    """What is begun of each VM."""
    if kind:
        return AsyncJob(kind)
    if job and agent:
        return Job(job), AgentJob(agent)
    return Job(job) if job else AgentJob(agent or "")
