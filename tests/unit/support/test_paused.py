"""tests/scripts/paused.py stops and resumes a process and its descendants."""

import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE

from scripts import paused
from support.wait import until


def is_stopped(pid):
    return ") T " in Path(f"/proc/{pid}/stat").read_text()


def test_descendants_are_stopped_and_only_those_that_were_running_are_resumed(start):
    script = "exec 3<&0; cat <&3 & echo $!; cat <&3 & echo $!; wait"
    shell = start(["sh", "-c", script], stdin=PIPE, stdout=PIPE)
    running, frozen = int(shell.stdout.readline()), int(shell.stdout.readline())
    os.kill(frozen, signal.SIGSTOP)
    try:
        until(lambda: is_stopped(frozen))
        with ExitStack() as resume:
            paused.stop_tree(shell.pid, os.getpid(), resume)
            until(lambda: is_stopped(shell.pid) and is_stopped(running))
        until(lambda: not is_stopped(shell.pid) and not is_stopped(running))
        assert is_stopped(frozen)
    finally:
        os.kill(frozen, signal.SIGCONT)


def test_command_is_paused_and_its_exit_code_is_returned(start):
    wait_for_sigcont = (
        "import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCONT]);"
        " signal.sigwait([signal.SIGCONT]); raise SystemExit(7)"
    )
    tool = "import sys, paused as p; p.RUN = p.PAUSE = 0.02; sys.exit(p.run(sys.argv[1:]))"
    command = [sys.executable, "-c", tool, sys.executable, "-Sc", wait_for_sigcont]
    assert start(command, cwd=Path(paused.__file__).parent).wait(60) == 7
