"""A service that replaces the disk image of a VM, with one change at a time for each VM."""

import os
from pathlib import Path
from uuid import UUID

from flask import Flask, request

import distjob
from distjob.fencing import Guard

DISKS = Path(os.environ["DISKS"])

app = Flask(__name__)
jobs = distjob.connect()  # reads DISTJOB_CONFIG; each forked worker opens its own session
guard = Guard(DISKS / "marks.db", volatile=True)  # on tmpfs, the disks vanish with the marks


def replace_file(path: Path, data: bytes) -> None:
    """Replace the file in one step, so that a crash leaves either the old data or the new."""
    part = path.with_suffix(".part")
    with part.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    part.replace(path)


@app.put("/vms/<uuid:vm>/disk")
def replace_disk(vm: UUID) -> tuple[str, int]:
    name = str(vm)
    # The wait must be shorter than gunicorn's timeout of 30 s, which kills the worker.
    with jobs.begin(name, distjob.Job.MODIFY, api="replace_disk", wait=5) as lease:
        image = request.get_data()  # the job can be lost during a slow upload
        if len(image) < (request.content_length or 0):  # gunicorn does not check this
            return "incomplete: the upload was interrupted", 400
        with guard.exclusively(name, lease.fence):
            replace_file(DISKS / name, image)
    return "written", 200


@app.errorhandler(distjob.JobTimeout)
def busy(_error: Exception) -> tuple[str, int]:
    return "busy: try again later", 409


@app.errorhandler(distjob.StaleToken)
def refused(_error: Exception) -> tuple[str, int]:
    return "refused: a newer job has written the disk", 409


@app.errorhandler(distjob.BackendUnavailable)
def unavailable(_error: Exception) -> tuple[str, int]:
    return "unavailable: try again later", 503


@app.errorhandler(distjob.LeaseLost)
@app.errorhandler(distjob.OutcomeUnknown)
def unconfirmed(_error: Exception) -> tuple[str, int]:
    # The end of the block can raise these, after the write.
    return "unconfirmed: the disk may have been written", 500
