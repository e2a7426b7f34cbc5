"""A client of the last release adopts the job on a guest's name, and not that on its UUID."""

import distjob
from distjob.placement.twins import Targets, begin_async_jobs

UUID = "11111111-1111-1111-1111-111111111111"


def test_job_is_not_taken_from_an_adopter_of_the_name(settings, old):
    labels = Targets(["web-1"])
    labels.add_twins("web-1", UUID, is_certain=True)
    with distjob.connect(settings) as jobs:
        kind = distjob.AsyncJob.BACKUP
        leases = begin_async_jobs(jobs, labels, kind, orphaning=labels, api="", wait=0)
        for lease in leases.values():
            lease.detach()
    new = f"""
import distjob, pytest
with distjob.connect({settings!r}) as jobs:
    for vm in "web-1", {UUID!r}:
        pytest.raises(distjob.NotOwner, jobs.adopt, vm, "backup")
        pytest.raises(distjob.NotOwner, jobs.discard, vm)
"""
    old(f"""
        import os, subprocess, sys
        del os.environ["PYTHONPATH"]  # so that the child has this release
        with jobs.adopt("web-1", "backup"):
            subprocess.run([sys.executable, "-c", {new!r}], check=True)
    """)
