"""Destroy a domain as libvirt's daemon does (qemuProcessBeginStopJob): kill it, then get the job.

The kill makes calls in progress on the domain fail and end their jobs, so the destroy job never
waits for a hung guest. If the domain has been restarted by the time the job is granted, it is
killed again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import libvirt

from distjob.libvirt.proxy import has_error_code


class TwoStepDestroy:
    """The state of one destroy call: run `kill_before_job`, begin the job, run `kill_under_job`."""

    def __init__(self, domain: Any) -> None:
        self._domain = domain
        self._not_running_error: libvirt.libvirtError | None = None
        self._result: Any = None

    def kill_before_job(self, destroy: Callable[[], Any]) -> None:
        """Kill the domain. Defer a "not running" error: the domain may be about to start."""
        try:
            self._result = destroy()
        except libvirt.libvirtError as error:
            if not has_error_code(error, "VIR_ERR_OPERATION_INVALID"):
                raise
            self._not_running_error = error

    def kill_under_job(self, destroy: Callable[[], Any]) -> Any:
        """Kill the domain again if it is running, and return the result of the last kill.

        Raises libvirtError if the domain was not running at either step.
        """
        if self._is_active():
            return destroy()
        if self._not_running_error is not None:
            raise self._not_running_error
        return self._result

    def _is_active(self) -> bool:
        try:
            return bool(self._domain.isActive())
        except libvirt.libvirtError as error:
            # A transient domain disappears when it is killed.
            if has_error_code(error, "VIR_ERR_NO_DOMAIN"):
                return False
            raise

    def annotate(self, error: BaseException) -> None:
        """Add a note to an error from between the two steps if the domain was already killed."""
        if self._not_running_error is None:
            error.add_note("the domain was already killed, but the destroy job was not granted")
