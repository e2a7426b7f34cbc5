"""Resize a VM with a Temporal workflow, and roll back if a step fails or is cancelled."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError
from temporalio.worker import Worker

with workflow.unsafe.imports_passed_through():
    import hypervisor

    import distjob.aio

TIMEOUT = 60  # seconds after which Temporal repeats a running activity
WAIT, HOLD = TIMEOUT / 4, TIMEOUT * 3 / 4
RETRY = RetryPolicy(maximum_attempts=10, non_retryable_error_types=["NoMemory", "StepRefused"])


@activity.defn
async def reserve(vm: str, operation: str) -> None:
    await jobs.reserve(vm, "maintenance", operation=operation, api="resize", wait=WAIT)


@activity.defn
async def step(vm: str, operation: str, number: int, action: str, memory: int) -> None:
    async with jobs.begin_step(vm, operation=operation, step=number, wait=WAIT, hold=HOLD) as lease:
        if lease.abort_requested and action != "restore":
            raise ApplicationError("the resize was aborted", non_retryable=True)
        await asyncio.to_thread(hypervisor.call, vm, action, memory, lease.fence)


@activity.defn
async def end(vm: str, operation: str, last_step: int) -> None:
    await jobs.end_reservation(vm, operation=operation, last_step=last_step, wait=WAIT)


def execute(function: Callable, *args: object) -> Awaitable[None]:
    timeout = timedelta(seconds=TIMEOUT)
    return workflow.start_activity(
        function, args=args, start_to_close_timeout=timeout, retry_policy=RETRY
    )


async def complete(function: Callable, *args: object) -> None:
    """Execute an activity to its end, even if the workflow is cancelled meanwhile."""
    running = execute(function, *args)
    try:
        await asyncio.shield(running)
    except asyncio.CancelledError:
        await running


def is_refusal(error: BaseException) -> bool:
    return getattr(error.__cause__, "type", None) == "StepRefused"


@workflow.defn
class Resize:
    @workflow.run
    async def run(self, vm: str, memory: int) -> None:
        info = workflow.info()
        operation = f"{info.workflow_id}/{info.original_execution_run_id}"  # a reset keeps this id
        try:
            await execute(reserve, vm, operation)
        except (ActivityError, asyncio.CancelledError) as error:
            if not is_refusal(error):
                await complete(end, vm, operation, 0)  # `reserve` may have succeeded, or still wait
            raise
        try:
            for number, action in enumerate(["stop", "resize", "start"], 1):
                await execute(step, vm, operation, number, action, memory)
        except (ActivityError, asyncio.CancelledError) as error:
            if not is_refusal(error):
                await complete(step, vm, operation, 4, "restore", memory)
                await complete(end, vm, operation, 4)
            raise
        await complete(end, vm, operation, 3)


async def main() -> None:
    global jobs  # connect here, because Temporal imports this file again for each workflow
    client = await Client.connect(os.environ.get("TEMPORAL_ADDRESS", "localhost:7233"))
    async with distjob.aio.connect("distjob.yaml") as jobs:
        activities = [reserve, step, end]
        await Worker(client, task_queue="resize", workflows=[Resize], activities=activities).run()


if __name__ == "__main__":
    asyncio.run(main())
