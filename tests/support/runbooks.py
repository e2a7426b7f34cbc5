"""Run the commands of docs/howto/runbooks.md in a terminal, as an operator does."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
import termios
from contextlib import contextmanager, suppress
from pathlib import Path

from support.plugins.isolation import TEST_LIBVIRT
from support.plugins.processes import started
from support.production import ROOT, blocks_of

PAGE = "howto/runbooks.md"
INTRODUCTION, *_sections = re.split(r"(?m)^## (.*)\n", (ROOT / "docs" / PAGE).read_text())
SECTIONS = dict(zip(_sections[::2], _sections[1::2], strict=True))
[SETTINGS] = re.findall(r"(?s)```sh\n(.*?)```", INTRODUCTION)
[LOOKUP] = re.findall(r"(?m)^VM=.*\n", SETTINGS)


class Terminal:
    """A shell with 80 columns that has only ``PATH`` and ``variables`` in its environment.

    The file ``config`` replaces the one in /etc. ``wrap`` can move the shell to a test's host.
    ``has_guests`` says that virsh reaches a private daemon. Otherwise the VM is named web-1.
    """

    def __init__(self, config, wrap=list, *, has_guests=False, **variables):
        self._config, self._wrap, self._has_guests = config, wrap, has_guests
        self._variables = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"} | variables
        if not has_guests:
            self._variables = TEST_LIBVIRT | self._variables

    def execute(self, script):
        """Return the exit code and the output of ``script``. Any question is answered with yes."""
        script = script.replace("/etc/distjob/distjob.yaml", str(self._config))
        if not self._has_guests:
            script = script.replace(LOOKUP, "VM=web-1\n")
        variables = (f"{name}={value}" for name, value in self._variables.items())
        command = self._wrap(["env", "-i", *variables, "bash", "-ec", script])
        screen, device = pty.openpty()
        termios.tcsetwinsize(device, (24, 80))
        streams = {"stdin": device, "stdout": device, "stderr": subprocess.STDOUT}
        output = b""
        with started(command, cwd=self._config.parent, start_new_session=True, **streams) as shell:
            os.close(device)
            with os.fdopen(screen, "r+b", 0) as file, suppress(OSError):  # EIO at the end
                while data := file.read(4096):
                    output += data
                    if output.endswith(b"[y/N]: "):
                        file.write(b"y\n")
            return shell.wait(), re.sub(r"\x1b\[[\d;]*m|\r", "", output.decode())


class Runbook:
    """One section of the page. ``place`` is a `Terminal` or a stock host."""

    def __init__(self, heading, place):
        self._place = place
        self._blocks = blocks_of(PAGE, heading)
        self.unused = set(self._blocks)
        self.outputs = []

    def block(self, words):
        """Return the only block that contains ``words``. The caller must run it."""
        [block] = (block for block in self._blocks if words in block)
        self.unused.discard(block)
        return block

    def run(self, words, *, on=None, codes=(0,), **variables):
        """Run the page's settings and one block, with the ``variables`` that the operator sets."""
        lines = [f"{name}={value}\n" for name, value in variables.items()]
        # A runbook that needs no VM can be about a daemon that does not answer.
        settings = SETTINGS if "$VM" in self.block(words) else SETTINGS.replace(LOOKUP, "")
        code, output = (on or self._place).execute("".join([settings, *lines, self.block(words)]))
        print(f"$ {self.block(words)}{output}")
        assert code in codes, output
        self.outputs.append(output)
        return output

    def check(self):
        """Run the final check, which takes a job."""
        assert self.run("echo ok").splitlines()[-1] == "ok"


def releases_of(host):
    """Return the commands that release the claim of ``host`` on web-1, and all its claims."""
    blocks = blocks_of(PAGE, "A host is dead")
    one, every = (f"VM=web-1 DEAD_HOST={host}\n{block}" for block in blocks if "release" in block)
    return one, every


def _is_sample_of(sample, output):
    """Compare the words. Those with a digit, such as ids and hosts, may differ; "..." is a gap."""

    def pattern(word):
        return r"\S+" if re.search(r"\d", word) else re.escape(word)

    parts = (" ".join(map(pattern, part.split())) for part in sample.split("..."))
    return re.search(".*".join(parts), " ".join(output.split()))


@contextmanager
def runbook(heading, place):
    """Yield a `Runbook`. The block must run all its commands, and see each output that it shows."""
    yield (book := Runbook(heading, place))
    assert not book.unused, f"these commands were not run: {book.unused}"
    for sample in re.findall(r"(?s)```text\n(.*?)```", SECTIONS[heading]):
        assert any(_is_sample_of(sample, output) for output in book.outputs), sample
