"""Regression tests for bugs that the simulation has found.

Each case undoes a fix by editing a copy of the source. Its seed must then violate an invariant, and
must pass with the fix.

A seed reproduces a run only while the protocol sends the same requests in the same order. After a
change to that order, `python tests/sim/test_regressions.py` searches for new seeds.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]

Edit = tuple[str, str, str]
"""A path relative to distjob/protocol, text that occurs once in that file, and its replacement."""


class Regression(NamedTuple):
    """A fixed bug, the simulation run that shows it, and the edits that bring it back."""

    name: str
    profile: str
    seed: int
    edits: tuple[Edit, ...]
    unoptimized: bool = False
    """The bug is so rare that a seed is known only for a client with `NO_OPTIMIZATIONS`."""


LATE_POLLING = (
    ("state/client.py", "self.pushed = pushed\n", "self.pushed, self.unread = pushed, False\n"),
    ("state/holdings.py", "if not self._pushed:", "if held.is_async:"),
    ("state/waiters.py", "self.receive_until if quiet else -inf", "-inf"),
    (
        "keepalive.py",
        "session.clear_failures()\n",
        """session.clear_failures(); state.unread = True
        state.pushed or state.cleanup.housekeeping_wakeup.set()\n""",
    ),
    ("begin.py", "spec.on_granted(held)\n", "spec.on_granted(held); state.unread |= self.queued\n"),
    (
        "housekeeping.py",
        "state.pushed or bool(state.holdings.by_vm)",
        "state.pushed or any(state.unread or held.is_async for held in state.holdings.jobs())",
    ),
    (
        "housekeeping.py",
        "state.waiting.receiver = HOUSEKEEPING\n",
        "state.waiting.receiver, state.unread = HOUSEKEEPING, False\n",
    ),
    (
        "housekeeping.py",
        "dispatch(state, event)\n",
        "dispatch(state, event)\n        state.unread = bool(state.holdings.by_vm)\n",
    ),
    (
        "../testing/sim/checkers/liveness.py",
        'eviction", delay)',
        'eviction", delay + ttl * (not (machine.state.pushed or lease.held.is_async)))',
    ),
)
"""Every seed is replayed with a client that starts to poll at its first renewal after a grant,
and whose housekeeping wakes regularly during a wait.

A seed fixes the order of all steps, and these seeds were found with that client.
"""
NO_OPTIMIZATIONS = (
    ("state/cache.py", "MAX_RECORD_AGE = 0.1\n", "MAX_RECORD_AGE = 0.0\n"),
    ("state/cache.py", "self._reports_ends = reports_ends\n", "self._reports_ends = False\n"),
    ("update.py", "LONG_QUEUE = 4\n", "LONG_QUEUE = 10**9\n"),
    ("update.py", "self.conflicts += 2 if", "self.conflicts += 1 if"),
    ("begin.py", "state.unread |= self.queued", "pass"),
    ("../rules/codec.py", "if not tail or not has_leaves(tail):", "if True:"),
)
"""Edits that turn off the short-lived caches and the heuristics for contention."""
REGRESSIONS = (
    Regression(
        "commit of a cancelled begin arrives after its withdrawal",
        "calm",
        268,
        (
            (
                "update.py",
                "\n            self.session.mark_in_doubt(self.vm)\n",
                "\n            pass\n",
            ),
        ),
    ),
    Regression(
        "second cancellation during the withdrawal",
        "calm",
        30,
        (
            (
                "withdraw.py",
                "abandon_later(state, vm, ticket_id, detaches=detaches, may_orphan=may_orphan)",
                "pass",
            ),
        ),
    ),
    Regression(
        "unanswered commit arrives when the VM is idle again",
        "late",
        12,
        (("update.py", "\n                self.session.mark_in_doubt(self.vm)\n", "\n"),),
    ),
    Regression(
        "renewal is answered after the local deadline",
        "sleep",
        489,
        (("keepalive.py", "elif state.clock.monotonic() < session.deadline:", "elif True:"),),
    ),
    Regression(
        "begin is refused because of its own expired session",
        "sleep",
        23,
        (
            ("begin.py", "record.sessions() | {session.id}", "record.sessions() - {session.id}"),
            ("begin.py", "if session.id in ended or not session", "if False and not session"),
            (
                "update.py",
                "is not None and session.is_valid(state.clock.monotonic()):",
                "is not None:",
            ),
        ),
    ),
    Regression(
        "evicted waiter times out before it is notified",
        "deaf",
        454,
        (
            (
                "begin.py",
                "if update.committed and update.result.before.waits(self.ticket.id):",
                "if True:",
            ),
        ),
    ),
    Regression(
        "abort whose reply was lost also aborts the next job",
        "lossy",
        150,
        (("admin.py", "if not same_job(record.async_, target):", "if record.async_ is None:"),),
    ),
    Regression(
        "reply to an eviction is lost and the evicted client requests again",
        "lossy",
        21,
        (("admin.py", "in (*update.maybe_applied, update.result):", "in (update.result,):"),),
    ),
    Regression(
        "client closes after a cancelled end",
        "storm",
        226,
        (("shutdown.py", "if record.lasting(ticket_id):", "if False:"),),
    ),
    Regression(
        "late commit of a cancelled adoption leads to the end of the job",
        "deaf",
        208245,
        (
            ("update.py", "if from_store and vm not in session.in_doubt:", "if from_store:"),
            ("state/client.py", "if detaches and session is not None:", "if False:"),
        ),
        unoptimized=True,
    ),
    Regression(
        "request is granted and evicted by one commit without a notice",
        "deaf",
        300555,
        (("../rules/eviction.py", "holders() if not holder.token", "holders() if False"),),
        unoptimized=True,
    ),
    Regression(
        "step ends together with its async job and grants the wrong waiter",
        "limits",
        5033,
        (
            (
                "withdraw.py",
                "release_atomically(record, free_slots, leaving, wall=state.clock.wall())",
                "free_slots(record.dequeue(leaving).promote(state.clock.wall()))",
            ),
        ),
    ),
)


def copy_with_fix(case: Regression, folder: Path) -> Path:
    """Copy the package into ``folder``, configured for ``case``."""
    return edited_copy(folder, NO_OPTIMIZATIONS * case.unoptimized)


def copy_without_fix(case: Regression, folder: Path) -> Path:
    """Copy the package into ``folder``, configured for ``case`` and with its fix undone."""
    return edited_copy(folder, case.edits + NO_OPTIMIZATIONS * case.unoptimized)


def edited_copy(folder: Path, edits: Iterable[Edit]) -> Path:
    """Copy the package into ``folder`` and apply `LATE_POLLING` and ``edits``."""
    shutil.copytree(ROOT / "distjob", folder / "distjob", ignore=shutil.ignore_patterns("__pyc*"))
    for name, old, new in (*LATE_POLLING, *edits):
        file = folder / "distjob" / "protocol" / name
        source = file.read_text(encoding="utf-8")
        assert source.count(old) == 1, f"{name} must contain this text exactly once: {old}"
        file.write_text(source.replace(old, new), encoding="utf-8")
    return folder


def failing_seeds(folder: Path, profile: str, seed: int, count: int = 1) -> dict[int, str]:
    """Simulate ``count`` seeds with the package in ``folder``; return the violations by seed."""
    args = ["-P", "-m", "distjob.testing.sim.world", "--profile", profile, "--seed", str(seed)]
    result = subprocess.run(
        [sys.executable, *args, "--count", str(count)],
        env={"PYTHONPATH": str(folder)},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode in (0, 1), result.stderr
    violations = re.findall(rf"^{profile} (\d+): ([\w ]+):", result.stdout, re.MULTILINE)
    assert bool(violations) == (result.returncode == 1)
    return {int(failed_seed): invariant for failed_seed, invariant in violations}


@pytest.mark.parametrize("case", REGRESSIONS, ids=lambda case: case.name.replace(" ", "-"))
@pytest.mark.second_tier
def test_seed_fails_only_without_the_fix(case: Regression, tmp_path: Path) -> None:
    fixed = copy_with_fix(case, tmp_path / "fixed")
    assert failing_seeds(fixed, case.profile, case.seed) == {}
    broken = copy_without_fix(case, tmp_path / "broken")
    assert case.seed in failing_seeds(broken, case.profile, case.seed)


def main() -> None:
    """Print, for each case, seeds below 2000 that fail without its fix and pass with it."""
    for case in REGRESSIONS:
        with tempfile.TemporaryDirectory() as name:
            failing = failing_seeds(copy_without_fix(case, Path(name)), case.profile, 0, 2000)
            fixed = copy_with_fix(case, Path(name, "fixed"))
            seeds = [seed for seed in failing if not failing_seeds(fixed, case.profile, seed)]
        print(case.name, case.profile, seeds[:10], flush=True)


if __name__ == "__main__":
    main()
