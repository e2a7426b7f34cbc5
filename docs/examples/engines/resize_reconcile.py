"""Resize a VM from a reconcile loop, with one call to distjob in each pass."""

import sys
import uuid

import hypervisor

import distjob

STEPS = {"stop": 1, "resize": 2, "start": 3, "restore": 4}
NEXT = {"stop": "resize", "resize": "start", "start": "finish", "restore": "give up"}


def reconcile(jobs: distjob.Client, vm: str, operation: str, memory: int, state: str) -> str:
    """Return the next state. After an exception, call this again with the same state."""
    try:
        if state == "new":
            jobs.reserve(vm, "maintenance", operation=operation, api="resize", wait=5)
            return "stop"
        if state in STEPS:
            with jobs.begin_step(vm, operation=operation, step=STEPS[state], hold=60) as lease:
                if lease.abort_requested and state != "restore":
                    return "restore"
                try:
                    hypervisor.call(vm, state, memory, lease.fence)
                except Exception:
                    lease.check()  # an outdated pass raises LeaseLost instead of its own error
                    raise
            return NEXT[state]
        jobs.end_reservation(vm, operation=operation, last_step=3 if state == "finish" else 4)
        return "done" if state == "finish" else "failed"
    except hypervisor.NoMemory:
        return "restore"
    except distjob.StepRefused:  # no rollback; if this pass is outdated, its result is not stored
        return "failed"


if __name__ == "__main__":  # in place of your loop and its database
    operation, state = str(uuid.uuid4()), "new"
    with distjob.connect("distjob.yaml") as client:
        while state not in ("done", "failed"):
            state = reconcile(client, sys.argv[1], operation, int(sys.argv[2]), state)
    print(state)
