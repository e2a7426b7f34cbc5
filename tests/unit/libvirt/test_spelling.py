"""``dom.job`` accepts the command's spelling of job types."""

from __future__ import annotations

import pytest

from distjob import AsyncJob, Job
from distjob.libvirt._calls.plan import jobs_for_block


@pytest.mark.parametrize(
    "job",
    [Job.MIGRATION_OP, Job.MODIFY_MIGRATION_SAFE, AsyncJob.MIGRATION_OUT, AsyncJob.MIGRATION_IN],
)
def test_job_with_hyphens_means_the_job_with_spaces(job):
    text = job.replace(" ", "-")
    assert jobs_for_block("vm", text, None, None) == jobs_for_block("vm", job, None, None)
