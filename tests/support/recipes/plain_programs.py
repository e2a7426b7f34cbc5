"""The rows for Python examples that work on files, or that only print the names of their steps."""

from __future__ import annotations

import re
from contextlib import suppress

from distjob import JobTimeout, worker
from support.recipes.examples import find
from support.recipes.program import WITHOUT_ABORT, Program, replaced
from support.recipes.recipe import ABORT, FAILURE, SIGKILL, SIGTERM

ASYNC_JOBS = "docs/howto/async-jobs.md"


class PrintedSteps(Program):
    """An example into which a reader fills the steps. The VM is whole after none or all of them."""

    platform = "a stub, with a step wherever the example prints or mentions one"
    vm = "vm-1"
    steps: tuple[tuple[str, str], ...]
    """The name of each step, and words of the example's line before which it is done."""
    sets_phase_first = False

    def __init__(self, scene):
        super().__init__(scene)
        self.log = scene.folder / "steps.log"

    @classmethod
    def points_for(cls, how, points):
        """Without a phase, an error in the first nested job must be a refusal, as the guide says.

        `BackupWithPhase` follows the guide's advice for a step that can fail after its change.
        """
        points = super().points_for(how, points)
        if how == FAILURE and not cls.sets_phase_first:
            return [point for point in points if point != f"after {cls.steps[0][0]}"]
        return points

    def code(self):
        self.log.write_text("")
        [text] = self.texts
        for name, words in self.steps:
            line = re.compile(rf"(?m)^( *).*{re.escape(words)}")
            text, count = line.subn(rf"\1instruments.step({name!r})\n\g<0>", text)
            assert count == 1, f"the example has {count} lines with {words!r}"
        return f"import distjob, instruments\n{text}"

    def is_complete(self):
        return self.log.read_text().splitlines() == [name for name, _ in self.steps]

    def is_whole(self):
        return self.is_complete() or not self.log.read_text()

    def clean_up_command(self):
        return ": >steps.log"

    def check_result(self):
        assert self.is_complete()


class ReadmeMigration(PrintedSteps):
    name = "README migration"
    sources = (("README.md", "copy the memory"),)
    vm = "vm-42"
    sets_phase_first = True
    steps = (
        ("start", 'print("start the migration'),
        ("copy", 'print("copy the memory'),
        ("switch over", 'print("switch over'),
    )


class SnapshotAndCopy(PrintedSteps):
    name = "async-jobs backup"
    sources = ((ASYNC_JOBS, "take a snapshot here"),)
    steps = (("snapshot", 'print("snapshot:'), ("copy", "# Copy the snapshot here"))


class BackupWithPhase(SnapshotAndCopy):
    name = "async-jobs backup with a phase"
    sets_phase_first = True

    def code(self):
        step = "instruments.step('snapshot')"
        return replaced(super().code(), step, f"backup.set_phase('snapshot'); {step}")


class MigrationWithMask(PrintedSteps):
    name = "async-jobs mask"
    sources = ((ASYNC_JOBS, "mask=mask"),)
    steps = (
        ("start", 'print("start'),
        ("copy", '== "is granted"'),
        ("switch over", '== "must wait"'),
    )

    def code(self):
        probe = find(ASYNC_JOBS, "def probe").text.partition("\nwith ")[0]
        return probe + super().code()

    def interrupt(self, how, process):
        with suppress(JobTimeout):  # the mask of the switch-over refuses an abort
            super().interrupt(how, process)


class HandOver(PrintedSteps):
    name = "async-jobs hand-over"
    sources = ((ASYNC_JOBS, "migration.detach()"),)
    steps = (("migrate", 'print("start'), ("finish", 'print("resume'))


class MigrationWithLimits(PrintedSteps):
    """One call starts a migration, but the hypervisor goes on if the caller is interrupted."""

    name = "limits migration"
    sources = (("docs/howto/limits.md", "start the migration"),)
    steps = (("start", 'print("start'), ("wait for the end", 'print("wait'))


class GroupSnapshot(PrintedSteps):
    name = "group snapshot"
    sources = (("docs/howto/jobs.md", "snapshot db-1"),)
    vm = "app-1"
    begins = 'distjob.Client, "begin_many"'
    sets_phase_first = True
    steps = (("app", 'print("snapshot app-1'), ("db", 'print("snapshot db-1'))

    def follow_advice(self):
        for self.vm in ("db-1", "app-1"):
            super().follow_advice()


class TutorialController(Program):
    """Each line that the controller appends is a complete change."""

    name = "tutorial controller"
    sources = (("docs/tutorial/two-controllers.md", "# controller.py"),)
    platform = "a real file and a guard"
    interruptions = WITHOUT_ABORT
    vm = "vm-42"

    def __init__(self, scene):
        super().__init__(scene)
        scene.variables["CONTROLLER"] = "a"
        self.disk = scene.folder / "disk.txt"
        self.disk.touch()

    def code(self):
        call = "write(guard, f"
        text = replaced(self.texts[0], call, f'with points.around(f"step {{step}}"): {call}')
        text = replaced(text, "time.sleep(0.5)", "pass")
        return "import points\n" + replaced(text, "sys.argv[1]", "2")

    def is_whole(self):
        return bool(re.fullmatch(r"(a: step 1 of 2\n(a: step 2 of 2\n)?)*", self.disk.read_text()))

    def check_result(self):
        assert self.disk.read_text().endswith("a: step 1 of 2\na: step 2 of 2\n")


class FlaskService(Program):
    name = "Flask service"
    sources = (("docs/examples/flask/app.py", "replace_disk"),)
    platform = "a real file and a guard, with Flask's test client"
    interruptions = WITHOUT_ABORT
    vm = "0b5e7c1a-42aa-4c0e-9d53-6f1d2a7b8c90"

    def __init__(self, scene):
        super().__init__(scene)
        (disks := scene.folder / "disks").mkdir()
        scene.variables["DISKS"] = str(disks)
        self.disk = disks / self.vm
        self.disk.write_bytes(b"the first image")

    def code(self):
        self.old = self.disk.read_bytes()
        self.new = b"the image after " + self.old
        return f"""{self.texts[0]}
import instruments
instruments.report_writes(DISKS)
reply = app.test_client().put("/vms/{self.vm}/disk", data={self.new!r})
raise SystemExit(0 if reply.status_code == 200 else reply.text)
"""

    def is_whole(self):
        return self.disk.read_bytes() in (self.old, self.new)

    def check_result(self):
        assert self.disk.read_bytes() == self.new


class HandlerUnderTest(Program):
    """The handler that the testing guide tests. The VM is whole if no snapshot is left."""

    name = "testing handler"
    sources = (("docs/howto/testing.md", "async def back_up"),)
    platform = "a stub of the storage"
    interruptions = (ABORT, SIGTERM, SIGKILL, FAILURE)  # the example's workers have no time limit
    vm = "vm-1"

    def start(self, *, time_limit=False):
        self.log = self.scene.folder / "steps.log"
        self.log.write_text("")
        self.ticket = worker.accept(self.scene.jobs, self.vm, "backup")
        return super().start()

    def code(self):
        """Return a worker that exits with the job. It makes no retry, which could hide a fault."""
        return f"""import asyncio, distjob.aio, instruments
{self.texts[0].partition("@pytest")[0]}

async def main():
    handlers = dict(backup=partial(back_up, partial(asyncio.to_thread, instruments.step)))
    async with distjob.aio.connect() as jobs:
        work = asyncio.create_task(worker.run(jobs, handlers, attempts=1))
        outcome = await worker.outcome(jobs, {self.vm!r}, {self.ticket!r}, wait=90)
        work.cancel()
        await asyncio.wait([work])
    return 0 if outcome.state == "done" else outcome.state

raise SystemExit(asyncio.run(main()))
"""

    def finish(self, process):
        has_succeeded = super().finish(process)
        if process.wait() < 0:  # the next worker finds the job of one that a signal has ended
            return super().finish(super().start())
        return has_succeeded

    def is_whole(self):
        return self.log.read_text().splitlines()[-1:] in ([], ["delete"])

    def check_that_it_says_so(self, how, process):
        assert worker.outcome(self.scene.jobs, self.vm, self.ticket).state == "given up"
        assert "distjob retry" in self.scene.transcript(), "the output does not say what to do"

    def follow_advice(self):
        self.scene.run(f"distjob retry {self.vm}")
        self.finish(super().start())

    def check_result(self):
        steps = dict.fromkeys(self.log.read_text().splitlines())
        assert list(steps) == ["snapshot", "upload", "delete"]
