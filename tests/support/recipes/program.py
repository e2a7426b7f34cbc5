"""The base class of the rows that run a Python example as a program."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import distjob
from support.recipes.examples import find
from support.recipes.recipe import ABORT, FAILURE, INTERRUPTIONS, SIGKILL, SIGTERM, Recipe
from support.recipes.scene import TIMEOUT
from support.wait import until

WITHOUT_ABORT = tuple(how for how in INTERRUPTIONS if how != ABORT)
"""The interruptions of a sync job, which cannot be aborted."""
HOLD = 0.7
"""The time limit in seconds. If it passes before the point is reached, the rule still applies."""
HEADER = """
import distjob, distjob.fencing, instruments
distjob.fencing.IN_MEMORY = frozenset()  # the folder may be on tmpfs
"""


def replaced(text, old, new):
    assert old in text, f"the example no longer contains {old!r}"
    return text.replace(old, new)


class Program(Recipe):
    """A row whose VM, if it stays locked, is repaired with the runbook "A job is orphaned"."""

    begins = 'distjob.Client, "begin", "begin_async", "adopt"'
    """The class and the methods that get the time limit, as source code."""

    @classmethod
    def points_for(cls, how, points):
        """Unless the call fails, the VM is the same after one call and before the next."""
        if how == FAILURE:
            return points
        # A signal ends the program at once. After the others, the next call is still made.
        omitted = "before " if how in (SIGTERM, SIGKILL) else "after "
        return [point for point in points if not point.startswith(omitted)]

    def code(self):
        """Return the example, with the names that it needs and with its points."""
        raise NotImplementedError

    def clean_up_command(self):
        """Return the body of the runbook's clean-up.sh, which does what the page advises."""
        raise AssertionError("the example has a sync job, which must never stay")

    def start(self, *, time_limit=False):
        shutil.copy(Path(__file__).with_name("instruments.py"), self.scene.folder)
        self.scene.write("example.py", self.code())
        module = self.begins.partition(",")[0].rpartition(".")[0]
        limit = f"import {module}\ninstruments.limit_time({HOLD}, {self.begins})\n"
        run = 'import runpy\nrunpy.run_path("example.py", run_name="__main__")\n'
        self.scene.write("main.py", HEADER + (limit if time_limit else "") + run)
        return self.scene.start("python main.py")

    def await_time_limit(self, process):
        def has_passed():
            is_held = any(job.alive for job in self.scene.jobs.status(self.vm).holders)
            return "reached its hold limit" in process.output or not is_held

        until(has_passed, TIMEOUT)

    def check_that_it_says_so(self, how, process):
        jobs = self.scene.jobs
        assert self.vm in [each.vm for each in jobs.orphans()], "no orphan is listed"
        assert not jobs.status(self.vm).long.on_hold, "the job is shown as a manual hold"
        with pytest.raises(distjob.JobTimeout, match="adopt it, or check the VM and then discard"):
            jobs.begin(self.vm, "modify", wait=0)
        # Without a handler, SIGTERM ends Python as abruptly as SIGKILL does.
        if how not in (SIGKILL, SIGTERM):
            words = ("detaching async", "is detached", "is being detached")
            is_said = any(each in process.output for each in words)
            assert is_said, "the output does not say that the job stays"

    def follow_advice(self):
        job = self.scene.jobs.status(self.vm).long
        kind = job.job.removeprefix("async ").replace(" ", "-")
        self.scene.write("clean-up.sh", f"#!/bin/sh\nset -eu\n{self.clean_up_command()}\n")
        self.scene.variables |= {"VM": self.vm, "TICKET": job.ticket}
        command = find("docs/howto/runbooks.md", "./clean-up.sh").text
        self.scene.run(replaced(command, " backup ", f" {kind} "))
