"""Keep the job of a backup after ``backupBegin`` has returned, until libvirt's backup ends."""

from __future__ import annotations

import logging
import threading
from contextlib import AsyncExitStack, suppress

import libvirt

from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.backend.runtime import run_sync
from distjob.errors import DistjobError
from distjob.libvirt._calls.plan import Held
from distjob.libvirt._long.job_monitor import monitor_of

log = logging.getLogger("distjob")

END_WAIT = 10.0
"""The longest wait, in seconds, for the job of a backup that has been stopped or has ended."""
_END_POLL = 0.05


class KeptBackups:
    """The backups that one process has begun, and whose jobs it holds in the background."""

    def __init__(self) -> None:
        self._kept: dict[str, tuple[Held, ThreadEvent]] = {}
        """By VM, until its backup has ended."""

    def keep(self, vm: str, held: Held, jobs: AsyncExitStack) -> None:
        """Take over ``jobs``, whose exit waits for the backup and then ends the job of ``held``."""
        monitor_of(held).state.ignore_result()
        self._kept[vm] = entry = (held, ThreadEvent())
        taken = jobs.pop_all()

        def wait() -> None:
            try:
                run_sync(taken.aclose())
            except (DistjobError, libvirt.libvirtError) as error:
                log.warning("VM %r: the job of the backup has failed: %s", vm, error)
            finally:
                if self._kept.get(vm) is entry:
                    del self._kept[vm]
                entry[1].set()

        try:
            start_thread(threading.Thread(target=wait, name="distjob-libvirt", daemon=True))
        except RuntimeError:  # the interpreter exits
            _detach(vm, held)
            wait()

    def await_end(self, vm: str) -> None:
        """Wait until the job of a stopped backup has ended: the program may exit at once."""
        if (entry := self._kept.get(vm)) is not None:
            held, ended = entry
            for _ in range(round(END_WAIT / _END_POLL)):
                monitor_of(held).wakeup.set()
                if ended.wait(_END_POLL):
                    return

    def close(self) -> None:
        """End the jobs of the backups that are over, and detach the others, which then continue."""
        for vm, (held, _) in list(self._kept.items()):
            with suppress(libvirt.libvirtError):
                if monitor_of(held).has_ended():
                    self.await_end(vm)
                    continue
            _detach(vm, held)


def _detach(vm: str, held: Held) -> None:
    log.warning(
        "VM %r: the backup continues, so its job is detached."
        " 'distjob libvirt sync' ends the job afterwards",
        vm,
    )
    held.long._held.cause = "its owner has exited during the backup"  # noqa: SLF001
    with suppress(DistjobError):  # closing the client makes it an orphan too
        held.long.detach()
