"""Inject one fault into a program of docs/examples/engines, in the program's own process.

The test installs this file as ``hypervisor.py``, and the example's stub as ``stub.py``. The import
also wraps the clients' three methods, so that each call reports these *events*:

    before reserve, before step 2, before end, in resize     the call is about to be made
    after reserve, after step 2, after end                   the call or the block has succeeded
    landed resize, stale resize                              the guard's answer
    refused late, failed JobTimeout                          the call or the block has raised
    connection broke                                         the hypervisor's call has raised

All processes of a test append their events to one file, and wait for each other's events there.
"""

import asyncio
import os
import signal
import time
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import stub
from stub import NoMemory

import distjob.aio

FAULT = os.environ["FAULT"]
KILLED_AT = {
    "first_lost": "after reserve",
    "kill_between": "before step 2",
    "kill_in": "in resize",
    "mid_lost": "after step 2",
    "last_lost": "after end",
}
DELAYED = {  # the first attempt hangs at one event until the other
    "late_first": ("before reserve", "after end"),
    "late_step": ("before step 1", "before end"),
    "zombie": ("in resize", "landed resize"),
    "hung": ("in stop", "after step 3"),
}
HELD_AT = {  # all attempts wait at the event until the test has acted
    "abort": "in resize",
    "cancel": "in resize",
    "terminate": "in resize",
    "outage": "in resize",
    "removed": "before step 2",
    "cancel_end": "before end",
    "hung": "before end",
    "failed_copy": "before end",
    "hung_flow": "in resize",
    "slow_stop": "in stop",
}
BREAKS = {"hung": "in stop", "hung_flow": "in resize"}
"""The attempt that has waited at this event then fails with the error of a socket."""
END_AWAITS = {"late_step": "refused late", "zombie": "stale resize"}
"""The reservation, and not the rival's job, must be the reason for these refusals."""


def note(event):
    with Path("events").open("a") as file:
        file.write(f"{event}\n")


def has_happened(event):
    return event in Path("events").read_text().splitlines()


def wait_for(event):
    while not has_happened(event):
        time.sleep(0.02)


def hang(event, *, until):
    wait_for(until)
    if event == BREAKS.get(FAULT):
        break_connection()


def break_connection():
    note("connection broke")
    raise ConnectionResetError("the host has closed the connection")


def is_first_time():
    try:
        Path("fired").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def hold_of(step):
    """Return a time limit that is short only for the attempt that hangs in step 1."""
    return 3 if step == 1 and not Path("fired").exists() else 450


def deliver_again():
    """Publish a copy of a running Celery task, which the broker would do only after minutes."""
    if os.environ["ENGINE"] == "celery":
        from celery import current_task

        current_task.signature_from_request().apply_async()


def reach(event):
    note(event)
    if event == KILLED_AT.get(FAULT) and is_first_time():
        note("killed")
        os.kill(os.getpid(), signal.SIGKILL)
    elif FAULT in DELAYED and event == DELAYED[FAULT][0] and is_first_time():
        deliver_again()
        hang(event, until=DELAYED[FAULT][1])
    elif event == HELD_AT.get(FAULT):
        hang(event, until="disturbed")
    elif FAULT == "failed_copy" and event == "after step 3" and is_first_time():
        deliver_again()
    elif FAULT == "failed_copy" and event == "in start" and has_happened("after step 3"):
        break_connection()
    elif event == "before end" and FAULT in END_AWAITS:
        wait_for(END_AWAITS[FAULT])
    elif event == "in restore" and FAULT == "failed_rollback" and not has_happened("repaired"):
        raise NoMemory("the old size does not fit either")
    elif event == "after reserve":
        wait_for("rival waits")
        if FAULT == "unknown_reserve":
            raise distjob.OutcomeUnknown("the reply was lost")


def call(vm, action, memory, fence):
    reach(f"in {action}")
    try:
        stub.call(vm, action, memory, fence)
    except distjob.StaleToken:
        note(f"stale {action}")
        raise


def note_landing(text, **_):
    note(f"landed {text.split()[1]}")


stub.print = note_landing  # the stub prints under the guard's lock, so the order is exact


@contextmanager
def noting_errors():
    try:
        yield
    except distjob.StepRefused as refusal:
        note(f"refused {refusal.reason}")
        raise
    except Exception as error:
        note(f"failed {type(error).__name__}")
        raise


def wrap_call(method, name):
    def wrapper(*args, **options):
        reach(f"before {name}")
        with noting_errors():
            result = method(*args, **options)
        reach(f"after {name}")
        return result

    return wrapper


def wrap_step(method):
    @contextmanager
    def wrapper(*args, step, **options):
        reach(f"before step {step}")
        with noting_errors(), method(*args, step=step, **options) as lease:
            yield lease
        reach(f"after step {step}")

    return wrapper


async def call_async(name, function):
    async def run():
        await asyncio.to_thread(reach, f"before {name}")
        with noting_errors():
            return await function()

    # Temporal's worker cancels an activity that has timed out, but a late request is already sent.
    return await (asyncio.shield(run()) if FAULT in DELAYED else run())


def wrap_async_call(method, name):
    async def wrapper(*args, **options):
        result = await call_async(name, lambda: method(*args, **options))
        await asyncio.to_thread(reach, f"after {name}")
        return result

    return wrapper


def wrap_async_step(method):
    @asynccontextmanager
    async def wrapper(*args, step, **options):
        lease = await call_async(f"step {step}", lambda: method(*args, step=step, **options))
        with noting_errors():
            async with lease:
                yield lease
        await asyncio.to_thread(reach, f"after step {step}")

    return wrapper


for client, for_call, for_step in (
    (distjob.Client, wrap_call, wrap_step),
    (distjob.aio.AsyncClient, wrap_async_call, wrap_async_step),
):
    client.reserve = for_call(client.reserve, "reserve")
    client.begin_step = for_step(client.begin_step)
    client.end_reservation = for_call(client.end_reservation, "end")
