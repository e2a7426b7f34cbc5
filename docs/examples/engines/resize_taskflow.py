"""Resize a VM with a TaskFlow flow, and roll back if a step fails."""

import sys
import uuid

import hypervisor
from taskflow import engines, task
from taskflow.patterns import linear_flow
from taskflow.types.failure import Failure

import distjob


def step(vm: str, operation: str, number: int, action: str, memory: int) -> None:
    with jobs.begin_step(vm, operation=operation, step=number, hold=60) as lease:
        if lease.abort_requested and action != "restore":
            raise RuntimeError("the resize was aborted")
        try:
            hypervisor.call(vm, action, memory, lease.fence)
        except Exception:
            lease.check()  # an outdated attempt raises LeaseLost instead of its own error
            raise


def end(vm: str, operation: str) -> None:
    jobs.end_reservation(vm, operation=operation, last_step=3)


class Reserve(task.Task):
    def execute(self, vm: str, operation: str, memory: int) -> None:  # noqa: ARG002
        jobs.reserve(vm, "maintenance", operation=operation, api="resize")

    def revert(
        self, vm: str, operation: str, memory: int, result: object, flow_failures: dict
    ) -> None:
        outdated = distjob.StepRefused, distjob.StaleToken, distjob.LeaseLost
        if any(failure.check(*outdated) for failure in flow_failures.values()):
            return  # another process may have taken the flow over
        if isinstance(result, Failure):  # a failed `reserve` may have reserved the VM
            jobs.end_reservation(vm, operation=operation, last_step=0)
        else:
            step(vm, operation, 4, "restore", memory)
            jobs.end_reservation(vm, operation=operation, last_step=4)


flow = linear_flow.Flow("resize").add(
    Reserve(),
    task.FunctorTask(step, "stop", inject={"number": 1, "action": "stop"}),
    task.FunctorTask(step, "resize", inject={"number": 2, "action": "resize"}),
    task.FunctorTask(step, "start", inject={"number": 3, "action": "start"}),
    task.FunctorTask(end),
)

if __name__ == "__main__":
    inputs = {"vm": sys.argv[1], "memory": int(sys.argv[2]), "operation": str(uuid.uuid4())}
    with distjob.connect("distjob.yaml") as jobs:
        engines.run(flow, store=inputs)
