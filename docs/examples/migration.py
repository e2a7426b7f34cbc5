"""A migration whose job passes from the source's controller to the destination's.

    python migration.py source SETTINGS.yaml VM       begin the job, copy memory, detach
    python migration.py destination SETTINGS.yaml VM  adopt the job and finish it

The job keeps its slot, mask and phase while it has no owner, and the new owner gets a larger token.
If the source dies before it detaches, the job becomes an orphan; the destination reads its phase
and cleans up. "distjob abort VM" asks the source to stop.
"""

import sys

import distjob
from distjob import AsyncJob, Fence, Job, NotOwner, WrongJob

OUT = AsyncJob.MIGRATION_OUT


def source(jobs: distjob.Client, vm: str) -> str:
    """Run libvirt's Begin and Perform phases, then detach the job. Return a status message."""
    with jobs.begin_async(vm, OUT, api="migrate", on_owner_loss="orphan") as migration:
        migration.allow(Job.QUERY, Job.SUSPEND, Job.MIGRATION_OP)
        migration.set_phase("perform")
        for copied in range(1, 5):
            with migration.nested(api=f"copy {copied}") as step:
                copy_memory(vm, step.fence)
            migration.set_progress(copied, 4, "GiB")
            if migration.abort_requested:
                return f"aborted: {migration.abort_requested.reason}"  # the block ends the job
        migration.set_phase("finish")
        migration.detach()  # the destination can adopt the job now
    return "handed over"


def destination(jobs: distjob.Client, vm: str) -> str:
    """Adopt the job and run libvirt's Finish and Confirm phases. Return a status message."""
    try:
        migration = jobs.adopt(vm, OUT, api="finish migration")
    except NotOwner as error:
        return f"not yet: {error}"
    except WrongJob as error:
        return f"there is nothing to finish: {error}"
    with migration:
        if migration.phase != "finish":
            return f"the source died in phase {migration.phase!r}: cleaned up"
        with migration.nested(api="resume") as step:
            resume(vm, step.fence)
    return "finished"


def copy_memory(vm: str, fence: Fence) -> None:
    print(f"{vm}: copying memory, token {fence.token}")


def resume(vm: str, fence: Fence) -> None:
    print(f"{vm}: resumed, token {fence.token}")


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    role, settings, name = sys.argv[1:]
    with distjob.connect(settings) as client:
        print({"source": source, "destination": destination}[role](client, name))
