"""Resize a VM with a Celery chain, and roll back if a step fails."""

import os

import hypervisor
from celery import Celery, Task, chain

import distjob

TIMEOUT = 60  # seconds after which the broker may deliver a running task again
WAIT, HOLD = TIMEOUT / 4, TIMEOUT * 3 / 4

app = Celery("resize_celery", broker=os.environ.get("BROKER", "redis://localhost:6379/1"))
app.conf.update(
    task_acks_late=True,  # these two settings repeat a task whose process has died
    task_reject_on_worker_lost=True,
    broker_transport_options={"visibility_timeout": TIMEOUT},
)
jobs = distjob.connect("distjob.yaml")


class Retried(Task):
    autoretry_for = (distjob.DistjobError,)
    dont_autoretry_for = (distjob.StepRefused,)
    max_retries = 10
    default_retry_delay = WAIT


@app.task(base=Retried)
def reserve(vm: str, operation: str) -> None:
    jobs.reserve(vm, "maintenance", operation=operation, api="resize", wait=WAIT)


@app.task(base=Retried)
def step(vm: str, operation: str, number: int, action: str, memory: int) -> None:
    with jobs.begin_step(vm, operation=operation, step=number, wait=WAIT, hold=HOLD) as lease:
        if lease.phase == action:  # another copy of this task has succeeded
            return
        if lease.abort_requested and action != "restore":
            raise RuntimeError("the resize was aborted")
        try:
            hypervisor.call(vm, action, memory, lease.fence)
        except Exception:
            lease.check()  # an outdated attempt raises LeaseLost instead of its own error
            raise
        lease.set_phase(action)


@app.task(base=Retried)
def end(vm: str, operation: str, last_step: int) -> None:
    jobs.end_reservation(vm, operation=operation, last_step=last_step, wait=WAIT)


@app.task
def recover(_request: object, error: Exception, _traceback: object, tasks: dict) -> None:
    outdated = distjob.StepRefused, distjob.StaleToken, distjob.LeaseLost
    if not isinstance(error, outdated):  # another copy of the task may have succeeded
        app.signature(tasks).delay()


@app.task(bind=True)
def resize(self: Task, vm: str, memory: int) -> None:
    operation = self.request.id  # the same in every delivery of this task
    give_up = end.si(vm, operation, 0)  # a failed `reserve` may have reserved the VM
    roll_back = step.si(vm, operation, 4, "restore", memory) | end.si(vm, operation, 4)
    chain(
        reserve.si(vm, operation).on_error(recover.s(give_up)),
        step.si(vm, operation, 1, "stop", memory).on_error(recover.s(roll_back)),
        step.si(vm, operation, 2, "resize", memory).on_error(recover.s(roll_back)),
        step.si(vm, operation, 3, "start", memory).on_error(recover.s(roll_back)),
        end.si(vm, operation, 3),
    ).delay()
