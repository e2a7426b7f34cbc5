"""The rows for shell commands and scripts. backup_script.py has the one with a real guest."""

from __future__ import annotations

import re
import shlex
import shutil
from uuid import uuid4

from support.recipes.backup_script import BackupOfRunningGuest, BackupOfStoppedGuest
from support.recipes.command import Command
from support.recipes.examples import SCRIPTS, examples
from support.recipes.program import replaced
from support.recipes.recipe import ABORT, FAILURE, SIGKILL, SIGTERM, NoRecipe
from support.recipes.scene import TIMEOUT
from support.servers.plan import skip_missing
from support.wait import until

OTHER_SYSTEMS, CLI = "docs/howto/other-systems.md", "docs/reference/cli.md"
RUNBOOKS = "docs/howto/runbooks.md"
TWO_STEPS = """#!/bin/sh
point "before the first step" || exit 1
rm -f finished; touch unfinished
point "between the steps" || exit {code}
rm unfinished; touch finished
point "after the last step" || exit 1
"""
TWO_STEPS_WITH_ROLLBACK = TWO_STEPS.replace("exit {code}", "{{ rm unfinished; exit {code}; }}")
"""A command that is fit to run without ``--on-owner-loss orphan``."""
KUBECTL = """#!/bin/sh
if [ "$1" = create ]; then
    point "before create" || exit 1
    grep -q "vmiName: vm-42" || exit 1
    rm -f finished polled; touch unfinished
    point "after create" || exit 1
    echo virtualmachineinstancemigration.kubevirt.io/vm-42-x
elif [ ! -e polled ]; then
    point "before the first poll" || exit 1
    touch polled; printf Running
else
    point "before the last poll" || exit 1
    rm -f unfinished; touch finished; printf Succeeded
fi
"""


class OnStub(Command):
    """A command whose work is recorded in the files "unfinished" and "finished"."""

    def is_whole(self):
        return not (self.scene.folder / "unfinished").exists()

    def follow_advice(self):
        (self.scene.folder / "unfinished").unlink(missing_ok=True)  # the platform or the operator
        self.discard()

    def check_result(self):
        assert (self.scene.folder / "finished").exists(), "the work has not been done"


class OpenStack(OnStub):
    name, platform, vm = "OpenStack", "a stub of openstack", "0c5f3a62-77a1-4d7e-9a51-6f1f0e0d2b11"
    sources = ((OTHER_SYSTEMS, "openstack server migrate"),)

    def __init__(self, scene):
        super().__init__(scene)
        scene.variables["SERVER_ID"] = self.vm
        scene.write("bin/openstack", TWO_STEPS.format(code=1))


class Proxmox(OnStub):
    name, platform, vm = "Proxmox", "a stub of vzdump", "101"
    sources = ((OTHER_SYSTEMS, "vzdump"),)

    def __init__(self, scene):
        super().__init__(scene)
        scene.write("bin/vzdump", TWO_STEPS_WITH_ROLLBACK.format(code=255))


class KubeVirt(OnStub):
    name, platform, vm = "KubeVirt", "a stub of kubectl", "prod/vm-42"
    sources = ((OTHER_SYSTEMS, "./migrate.sh"), (f"{SCRIPTS}/migrate.sh", "kubectl create"))

    def __init__(self, scene):
        super().__init__(scene)
        scene.write("migrate.sh", self.texts[1])
        scene.write("bin/kubectl", KUBECTL)
        scene.write("bin/sleep", "#!/bin/sh\ncommand -p sleep 0.02\n")


class Crontab(OnStub):
    """The line of the crontab. tests/fault/test_crontab.py runs it on several hosts."""

    name, platform, vm = "crontab", "a stub of the reader's script", "vm-42"
    sources = ((OTHER_SYSTEMS, "--exclusive nightly"), (OTHER_SYSTEMS, "nightly.day"))

    def __init__(self, scene):
        super().__init__(scene)
        self.line = self.line.split(maxsplit=5)[5]  # without the schedule
        assert "%" not in self.line, "cron ends a command at a percent sign"
        self.shared = scene.folder / "shared"
        self.shared.mkdir()
        scene.write("bin/nightly.sh", replaced(self.texts[1], "/mnt/shared/cron", str(self.shared)))
        scene.write("bin/copy-disks.sh", TWO_STEPS_WITH_ROLLBACK.format(code=1))


class ReadersScript(OnStub):
    """A command that runs a script which the reader writes. One step calls a missing program."""

    platform, vm = "a stub of the reader's script", "vm-42"

    def __init__(self, scene):
        super().__init__(scene)
        [script] = re.findall(r"-- \./(\S+)", self.line)
        stays_after_failure = " adopt " in self.line or "--on-owner-loss orphan" in self.line
        steps = TWO_STEPS if stays_after_failure else TWO_STEPS_WITH_ROLLBACK
        scene.write(script, steps.format(code=127))
        scene.variables["VM"] = self.vm
        limits = {"cluster/migrations": 5}
        scene.config.write_text(f'{scene.config.read_text()[:-1]}, "limits": {limits}}}')

    def start(self, *, time_limit=False):
        _, command, _vm, kind, *_ = shlex.split(self.line)
        if command == "adopt":  # the job must stay even if its first owner's policy was to end it
            lease = self.scene.jobs.begin_async(self.vm, kind, on_owner_loss="release")
            lease.detach()
            self.scene.variables["TICKET"] = lease.ticket
        return super().start(time_limit=time_limit)


class Repair(ReadersScript):
    name, sources = "repair.sh", ((RUNBOOKS, "repair.sh"),)

    def start(self, *, time_limit=False):
        ticket = self.scene.jobs.reserve(self.vm, "maintenance", operation=uuid4().hex)
        self.scene.variables["TICKET"] = ticket
        return OnStub.start(self, time_limit=time_limit)

    def check_that_it_says_so(self, _how, process):
        assert "\twaiting for a step\t" in self.scene.run("distjob ls")  # it is no orphan
        assert "is reserved for operation" in process.output

    def discard(self):
        self.scene.run('distjob discard "$VM" --ticket "$TICKET"')


def readers_script(source):
    """Return a row for a command in the runbooks or in a help text."""
    page, words = source
    name = words if page == RUNBOOKS else f"{words} in the help of {page}"
    return type("Row", (ReadersScript,), {"name": name, "sources": (source,)})


class Node(OnStub):
    name, platform, vm = "Node.js", "a stub of the reader's work", "vm-42"
    sources = ((f"{SCRIPTS}/with-job.mjs", "withJob"),)
    interruptions = (ABORT, SIGTERM, SIGKILL, FAILURE)  # the recipe sets no time limit
    PROGRAM = """
    import { execFile } from "node:child_process";
    import { promisify } from "node:util";
    await withJob("vm-42", severalSteps, (_, signal) => promisify(execFile)("./work", { signal }));
    """

    def __init__(self, scene):
        if not shutil.which("node"):
            skip_missing("node is not installed")
        super().__init__(scene)
        scene.write("main.mjs", self.texts[0] + self.PROGRAM)
        scene.write("work", TWO_STEPS.format(code=1))
        self.line = "node main.mjs"

    def finish(self, process):
        has_succeeded = super().finish(process)
        # After SIGTERM, `distjob run` outlives the program for a moment.
        until(lambda: not any(job.alive for job in self.holders()), TIMEOUT)
        return has_succeeded

    def check_that_it_says_so(self, how, process):
        if how != SIGKILL:
            until(lambda: "distjob discard" in process.output, TIMEOUT)
        super().check_that_it_says_so(how, process)

    def holders(self):
        return self.scene.jobs.status(self.vm).holders


RECIPES = [
    BackupOfRunningGuest,
    BackupOfStoppedGuest,
    OpenStack,
    Proxmox,
    KubeVirt,
    Crontab,
    Node,
    readers_script(("distjob adopt", "finish-migration.sh")),
    readers_script((RUNBOOKS, "clean-up.sh")),
    Repair,
    readers_script(("distjob run", "resize.sh")),
    readers_script(("distjob run", "clone.sh")),
    readers_script(("distjob run", "migrate.sh")),
]

ONE_CALL = "The command makes one call of libvirt, which is atomic."
NO_WORK = "The command changes no VM."
UNCHANGED_PROGRAM = "Each libvirt call of the program has its own job."
NO_RECIPES = [
    NoRecipe(OTHER_SYSTEMS, "resizing", NO_WORK),
    NoRecipe(OTHER_SYSTEMS, "virsh setmem", ONE_CALL),
    NoRecipe(OTHER_SYSTEMS, "guard admit", ONE_CALL),
    NoRecipe("docs/howto/libvirt.md", "distjob.yaml -- sushy-emulator", UNCHANGED_PROGRAM),
    NoRecipe("docs/howto/libvirt.md", "1,3 -- sushy-emulator", UNCHANGED_PROGRAM),
    NoRecipe("docs/howto/libvirt.md", "virt-xml", UNCHANGED_PROGRAM),
    NoRecipe("distjob libvirt exec", "virt-xml", UNCHANGED_PROGRAM),
    NoRecipe(CLI, "qemu-system", "The command starts one process."),
    NoRecipe("distjob abort", "--job abort", NO_WORK),
    NoRecipe("distjob run", "virsh setmem", ONE_CALL),
    NoRecipe("distjob run", "compare-disks.sh", NO_WORK),
    NoRecipe("distjob run", "build.sh", "The command holds a permit, and no VM."),
    *(  # the checks at the end of a procedure
        NoRecipe(*each, NO_WORK)
        for each in examples()
        if re.search(r"-- (echo ok|printenv DISTJOB_TOKEN\) &&)$", each.text)
    ),
]
