"""The one table that says whether a VM stays locked after each way of leaving an async job.

These files cause each situation, in all the forms that it has for their entry point:

- blocks, in both APIs: tests/contract/test_leaving_async_jobs.py
- ``dom.job``: tests/unit/libvirt/test_leaving_a_block.py
- ``distjob run``: tests/fault/cli/test_leaving_run.py
- a worker: tests/unit/worker/test_leaving_a_handler.py

They pass each VM to `assert_result`, which also asks whether its guest may start at a boot.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from distjob.hypervisor.late_starts import find_obstacle


class Situation(Enum):
    SUCCEEDS = auto()
    FAILS_BEFORE_ITS_WORK = auto()
    FIRST_CHANGE_IS_REFUSED = auto()
    FIRST_CHANGE_TIMES_OUT = auto()
    FAILS_AFTER_A_CHANGE = auto()
    IS_STOPPED = auto()
    STORE_FAILS = auto()
    REACHES_ITS_TIME_LIMIT = auto()
    CLIENT_IS_CLOSED = auto()
    OWNER_DIES = auto()


S, FREE, LOCKED = Situation, False, True
OPTIONS = ("default", "release", "end", "detach")
"""``on_owner_loss="release"``, ``on_error="end"`` and ``on_error="detach"``."""
# fmt: off
TABLE = {
    #                           default release end     detach
    S.SUCCEEDS:                (FREE,   FREE,   FREE,   FREE),
    S.FAILS_BEFORE_ITS_WORK:   (FREE,   FREE,   FREE,   LOCKED),
    S.FIRST_CHANGE_IS_REFUSED: (FREE,   FREE,   FREE,   LOCKED),
    S.FIRST_CHANGE_TIMES_OUT:  (LOCKED, FREE,   FREE,   LOCKED),
    S.FAILS_AFTER_A_CHANGE:    (LOCKED, FREE,   FREE,   LOCKED),
    S.IS_STOPPED:              (LOCKED, FREE,   LOCKED, LOCKED),
    S.STORE_FAILS:             (LOCKED, FREE,   LOCKED, LOCKED),
    S.REACHES_ITS_TIME_LIMIT:  (LOCKED, FREE,   LOCKED, LOCKED),
    S.CLIENT_IS_CLOSED:        (LOCKED, FREE,   LOCKED, LOCKED),
    S.OWNER_DIES:              (LOCKED, FREE,   LOCKED, LOCKED),
}
# fmt: on


class Difference(NamedTuple):
    """The situations in which an entry point frees a VM that `TABLE` keeps by default."""

    situations: tuple[Situation, ...]
    reason: str


_LATE_ERRORS = S.FIRST_CHANGE_TIMES_OUT, S.FAILS_AFTER_A_CHANGE
DIFFERENCES = {
    "run": Difference(_LATE_ERRORS, "an exit code does not show whether the work had begun"),
    "run of a backup": Difference((*_LATE_ERRORS, S.IS_STOPPED), "a backup changes no VM"),
    "worker of another type": Difference(_LATE_ERRORS, "only maintenance has several changes"),
}


def keeps_vm(situation, option="default", entry=None):
    """Return whether the VM must stay locked. ``entry`` is a key of `DIFFERENCES`."""
    if entry and option == "default" and situation in DIFFERENCES[entry].situations:
        return FREE
    return TABLE[situation][OPTIONS.index(option)]


def assert_result(jobs, vm, *, is_kept, is_libvirts=False):
    """Assert that the lock, the job's status and a boot agree on whether the VM is half changed.

    ``is_libvirts``: only libvirt has worked for the job, so a reconciliation will end it.
    """
    job = jobs.status(vm).long
    assert bool(job and job.left) == is_kept, vm
    assert not (job and job.alive), vm
    if is_kept and not job.accepted:  # a worker's job has its errors in `accepted`
        assert job.interruption.reason, vm
    delays_boot = is_kept and job.kind != "backup" and not is_libvirts
    assert bool(find_obstacle(jobs, vm, "guest")) == delays_boot, vm
