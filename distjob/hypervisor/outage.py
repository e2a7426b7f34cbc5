"""Make a request within the host's patience, and tell an outage from every other failure.

``DISTJOB_HOOK_NO_STORE=allow`` lets a guest run unchecked during an `Outage`. A store that answers
may hold another host's claim, so it is never in an outage, even if it refuses or delays all writes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from distjob.errors import BackendUnavailable, OutcomeUnknown, RecordError
from distjob.hypervisor.settings import HostSettings

if TYPE_CHECKING:
    from distjob.client import Client

T = TypeVar("T")


class Outage(Exception):
    """The store has not answered."""


def ask(
    settings: HostSettings, connect: Callable[[], Client], vm: str, request: Callable[[Client], T]
) -> T:
    """Return ``request(connect())``, which concerns ``vm``. The caller closes the client.

    Both calls run in a new thread, because a signal could not interrupt a DNS lookup or a wait
    inside SQLite. That thread continues after a timeout, so its write may still be applied.

    Raises:
        Outage: The store is unreachable, or was silent for the host's patience.
        Exception: Any other error of the two calls.
    """
    result: Future[T] = Future()
    answered = threading.Event()

    def run() -> None:
        try:
            client = connect()
            if settings.allow_without_store:  # only then does the kind of failure matter
                with suppress(RecordError):
                    client.placement(vm)
                answered.set()
            result.set_result(request(client))
        except Exception as error:  # noqa: BLE001  the caller raises it
            result.set_exception(error)

    threading.Thread(target=run, name="distjob-ask", daemon=True).start()
    if not wait([result], settings.patience or None).done:
        limit = f"in {settings.patience:g} s (DISTJOB_HOOK_PATIENCE)"
        if answered.is_set():
            raise BackendUnavailable(f"the store answers, but did not complete the change {limit}")
        raise Outage(f"the store did not answer {limit}")
    try:
        return result.result()
    except (BackendUnavailable, OutcomeUnknown) as error:
        if answered.is_set() or (isinstance(error, BackendUnavailable) and error.refused):
            raise
        raise Outage(str(error)) from error
