"""Limits in a namespace that controllers of the last release also use."""

from __future__ import annotations

import pytest

import distjob
from compat.clients.support import on_each_store


@on_each_store
def test_permits_follow_a_job_that_the_release_adopts_and_discards(settings, old):
    with distjob.connect(settings) as jobs:
        jobs.begin_async("vm", "migration out", limits={"host-a/out": 1}).detach()
        old("""
            job = jobs.adopt("vm", "migration out")
            job.set_progress(1)
            job.detach()
        """)
        with pytest.raises(distjob.JobTimeout):
            jobs.acquire("host-a/out", limit=1, wait=0)
        jobs.adopt("vm", "migration out").detach()
        old("""
            jobs.discard("vm")
        """)
        jobs.acquire("host-a/out", limit=1, wait=0).end()
