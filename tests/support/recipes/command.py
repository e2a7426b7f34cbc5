"""The base class of the rows that are a command line with `distjob run` or `distjob adopt`."""

from __future__ import annotations

import re
import shlex
import time

from support.recipes.recipe import ABORT, SIGTERM, Recipe
from support.recipes.scene import TIMEOUT
from support.wait import until


class Command(Recipe):
    """The first source is the command line."""

    def __init__(self, scene):
        super().__init__(scene)
        self.line = self.texts[0]

    def start(self, *, time_limit=False):
        line = self.line.replace(" -- ", " --hold 3 -- ") if time_limit else self.line
        self.process = self.scene.start(line)
        return self.process

    def interrupt(self, how, process):
        super().interrupt(how, process)
        if how == ABORT:
            until(lambda: "stopping the command" in process.output or process.has_exited, TIMEOUT)
        if how in (ABORT, SIGTERM):
            # `run` passes a signal on after 0.2 s. If it takes longer, the signal interrupts a
            # later point, where the rule must hold too.
            time.sleep(0.4)

    def await_time_limit(self, process):
        until(lambda: "the --hold limit" in process.output or process.has_exited, TIMEOUT)

    def discard(self):
        """Run the command that was printed. After SIGKILL, look for the job as the guide says."""
        if printed := re.search(r"distjob discard .*", self.process.output):
            self.scene.run(printed[0])
        else:
            assert self.vm in self.scene.run("distjob ls --orphans")
            self.scene.run(f"distjob discard {shlex.quote(self.vm)}")
