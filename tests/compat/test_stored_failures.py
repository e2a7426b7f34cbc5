"""A worker repeats the errors that an earlier release stored for its steps.

`Controller.write_failures` has left the jobs, with the handlers of `Service`.
"""

from __future__ import annotations

import pytest

import distjob
from compat.data.controller import Service
from compat.data.support import HISTORY, each_recording, load_recording
from compat.releases import WITH_FAILURES
from support import workers
from support.fixtures.stores import plain_settings_of
from support.workers import Worker, ending


@pytest.mark.usefixtures("short_intervals")
@each_recording(WITH_FAILURES)
def test_recorded_error_frees_the_vm_only_if_the_handler_has_decided_so(
    release, store, request, tmp_path, fresh_namespace
):
    settings = plain_settings_of(store, request, tmp_path, fresh_namespace) | {"history": HISTORY}
    recorded = load_recording(release.version, settings, tmp_path / "guard.db", "failures")
    calls = set()

    async def work(_job, name):
        calls.add(name)

    handlers = Service(workers, work).handlers()
    with distjob.connect(settings) as client, Worker("blocking", settings, handlers, attempts=2):
        endings = {vm: ending(client, vm, ticket) for vm, ticket in recorded["tickets"].items()}
        assert {status.vm for status in client.list()} == {"delegated"}
    assert calls == {"log"}  # no step was repeated
    assert endings["decided"] == ("failed", "JobFailed", "the pool is full")
    assert endings["delegated"][0] == "given up"
