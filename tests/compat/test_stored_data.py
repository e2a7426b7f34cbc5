"""The data that each release stored opens on all four stores. data/record.py recorded it."""

from __future__ import annotations

from functools import partial

import pytest

import distjob
from compat.data.stores import STORES
from compat.data.support import check_jobs, load_recording
from compat.releases import RELEASES
from distjob.config import load, open_backend_async
from distjob.testing.sync_adapter import ProxyClient
from support.fixtures.stores import settings_of


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.version)
def test_recorded_jobs_are_listed_and_can_be_adopted(
    release, store, api, request, tmp_path, fresh_namespace
):
    settings, guard = settings_of(store, request, tmp_path, fresh_namespace), tmp_path / "guard.db"
    recording = load_recording(release.version, settings, guard)
    if api == "asyncio":
        client = ProxyClient(partial(open_backend_async, load(settings)))
    else:
        client = distjob.connect(settings)
    with client:
        check_jobs(client, recording, guard, tokens=store in ("sqlite", "redis"))
