"""A stub for the service on the VM's host, which checks each fence with a guard."""

from distjob import Fence
from distjob.fencing import Guard

MAX_MEMORY = 64  # GiB


class NoMemory(Exception):
    """The host cannot resize the VM. A retry does not help."""


def call(vm: str, action: str, memory: int, fence: Fence) -> None:
    """Do "stop", "resize", "start" or "restore". Each action must be safe to repeat.

    "restore" must bring the VM back to its old size and start it, after any of the other actions.
    """
    with Guard("marks.db") as guard, guard.exclusively(vm, fence):
        if action == "resize" and memory > MAX_MEMORY:
            raise NoMemory(f"{vm} cannot have {memory} GiB")
        print(f"{vm} {action}", flush=True)
