"""Make one call of an operation with a new client, as a process of an engine does.

As a program, this reads the arguments of `answer` as lines of JSON, and prints each result. It
imports only distjob, so it can run on an earlier release.
"""

from __future__ import annotations

import json
import sys
from unittest import mock

import distjob
from distjob.protocol import lease

OPERATION = {"operation": "resize-17"}


class InterruptError(Exception):
    """Stops an end after it has written the history, and before it ends the job."""


def answer(settings, vm, verb, number):
    """Return "ok", or the reason for which the call was refused."""
    with distjob.connect(settings) as jobs:
        try:
            call(jobs, vm, verb, number)
        except distjob.StepRefused as refusal:
            return refusal.reason
        except InterruptError:
            return "interrupted"
    return "ok"


def call(jobs, vm, verb, number):
    match verb:
        case "reserve":
            jobs.reserve(vm, "maintenance", **OPERATION)
        case "step":
            jobs.begin_step(vm, **OPERATION, step=number).end()
        case "end":
            jobs.end_reservation(vm, **OPERATION, last_step=number)
        case "interrupted end":
            with mock.patch.object(lease, "end", side_effect=InterruptError):
                jobs.end_reservation(vm, **OPERATION, last_step=number)
        case "modify":
            jobs.begin(vm, "modify").end()
        case "discard":
            jobs.discard(vm)
        case _:
            raise AssertionError(verb)


if __name__ == "__main__":
    print(json.dumps(distjob.__version__), flush=True)
    for line in sys.stdin:
        print(json.dumps(answer(*json.loads(line))), flush=True)
