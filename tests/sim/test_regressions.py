"""What the simulation found: with its fix taken back each world breaks again, with it none does.

`docs/explanation/simulation.md` tells of each. A seed means one world for one version of the
protocol: after a change in what it sends, `python tests/sim/test_regressions.py` looks for
new ones.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

HERE = Path(__file__).parents[2]
DOCS = HERE / "docs" / "explanation" / "simulation.md"


class Found(NamedTuple):
    """A fault of the protocol, and the edits (file, text, without the fix) that bring it back."""

    name: str
    profile: str
    seed: int
    edits: tuple[tuple[str, str, str], ...]
    forgets: bool = False
    """So rare that no world of today's protocol is known: it is one of a client that forgets."""


POLLS_LATE = (
    ("state/client.py", "self.pushed = pushed\n", "self.pushed, self.unread = pushed, False\n"),
    (
        "state/holdings.py",
        "held)\n        self._housekeeping_wakeup.set()",
        "held)\n        held.is_async and self._housekeeping_wakeup.set()",
    ),
    (
        "keepalive.py",
        'session.error_suffix, session.failures = "", 0\n',
        'session.error_suffix, session.failures = "", 0; state.unread = True'
        "; state.pushed or state.cleanup.housekeeping_wakeup.set()\n",
    ),
    (
        "begin.py",
        "self.wish.on_granted(held)\n",
        "self.wish.on_granted(held); state.unread |= self.in_line\n",
    ),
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
        'not told", late)',
        'not told", late + world.ttl * (not (machine.state.pushed or lease.held.is_async)))',
    ),
)
"""Every seed is replayed with a client that starts to poll at its first renewal after a grant.

A seed fixes the order of all steps, and these seeds were found with that client.
"""
FORGETS = (
    ("state/cache.py", "MAX_RECORD_AGE = 0.1\n", "MAX_RECORD_AGE = 0.0\n"),
    ("state/cache.py", "self._reports_ends = reports_ends\n", "self._reports_ends = False\n"),
    ("update.py", "LONG_QUEUE = 4\n", "LONG_QUEUE = 10**9\n"),
    ("update.py", "self.refused += 2 if", "self.refused += 1 if"),
    ("begin.py", "state.unread |= self.in_line", "pass"),
    ("../rules/codec.py", "if not tail or not has_leaves(tail):", "if True:"),
)
"""What begins each job as if the VM were idle, and takes no notice of a crowd."""
FOUND = (
    Found(
        "a cancelled begin whose commit arrives after its withdrawal",
        "calm",
        268,
        (
            (
                "update.py",
                "cancelled while it was under way\n            self.session.mark_in_doubt(self.vm)",
                "cancelled\n            pass",
            ),
        ),
    ),
    Found(
        "a second cancel during the withdrawal",
        "calm",
        30,
        (
            (
                "withdraw.py",
                "abandon_later(state, vm, ticket_id, detaches=detaches, outlives=outlives)",
                "pass",
            ),
        ),
    ),
    Found(
        "a commit without a reply that arrives when the VM is idle again",
        "late",
        12,
        (
            (
                "update.py",
                "\n                self.session.mark_in_doubt(self.vm)\n",
                "\n",
            ),
        ),
    ),
    Found(
        "a renewal that is answered after the local deadline",
        "sleep",
        603,
        (
            (
                "keepalive.py",
                "    elif state.clock.monotonic() < session.deadline:",
                "    elif True:",
            ),
        ),
    ),
    Found(
        "a begin that is refused on account of its own dead session",
        "sleep",
        23,
        (
            ("begin.py", "record.sessions() | {mine}", "record.sessions() - {mine}"),
            (
                "begin.py",
                "            if mine in ended or not self",
                "            if False and not self",
            ),
            (
                "update.py",
                "is not None and session.is_valid(state.clock.monotonic()):",
                "is not None:",
            ),
        ),
    ),
    Found(
        "a waiter that was taken out by force, and timed out before it heard",
        "deaf",
        454,
        (
            (
                "begin.py",
                "if left.committed and left.result.record.waits(self.ticket.id):",
                "if True:",
            ),
        ),
    ),
    Found(
        "a request to abort whose reply was lost asks the next job, too",
        "lossy",
        150,
        (("admin.py", "if not same_job(record.async_, found):", "if record.async_ is None:"),),
    ),
    Found(
        "an eviction whose reply was lost, and who was evicted asks again",
        "lossy",
        21,
        (("admin.py", "in (*changed.maybe_applied, changed.result):", "in (changed.result,):"),),
    ),
    Found(
        "an end that was cancelled, and then the client closed",
        "storm",
        226,
        (("shutdown.py", "if running and running.ticket.id in leftovers:", "if False:"),),
    ),
    Found(
        "an adoption that was cancelled, taken for gone, and ended when it came",
        "deaf",
        208245,
        (
            ("update.py", "if certain and vm not in session.in_doubt:", "if certain:"),
            ("state/client.py", "if detaches and session is not None:", "if False:"),
        ),
        forgets=True,
    ),
    Found(
        "a request that was let in and evicted by one commit, and told nothing",
        "deaf",
        300555,
        (("../rules/eviction.py", "if not holder.token}", "if False}"),),
        forgets=True,
    ),
    Found(
        "a step that ended with its job, and let in whom that did",
        "limits",
        5033,
        (
            (
                "withdraw.py",
                "at_once(record, free, gone, wall=state.clock.wall())",
                "free(record.part(gone).promote(state.clock.wall()))",
            ),
        ),
    ),
)


def without(found: Found, folder: Path) -> Path:
    """A copy of the package with the fix taken back."""
    return copied(folder, found.edits + FORGETS * found.forgets)


def copied(folder: Path, edits: Iterable[tuple[str, str, str]]) -> Path:
    """A copy of the package with these edits."""
    shutil.copytree(HERE / "distjob", folder / "distjob", ignore=shutil.ignore_patterns("__pyc*"))
    for name, text, instead in (*POLLS_LATE, *edits):
        file = folder / "distjob" / "protocol" / name
        source = file.read_text(encoding="utf-8")
        assert source.count(text) == 1, f"{name} does not hold once: {text}"
        file.write_text(source.replace(text, instead), encoding="utf-8")
    return folder


def worlds(folder: Path, profile: str, seed: int, count: int = 1) -> dict[int, str]:
    """The seeds that fail with the package in ``folder``, each with the invariant."""
    words = ["-P", "-m", "distjob.testing.sim.world", "--profile", profile, "--seed", str(seed)]
    done = subprocess.run(
        [sys.executable, *words, "--count", str(count)],
        env={"PYTHONPATH": str(folder)},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode in (0, 1), done.stderr
    lines = re.findall(rf"^{profile} (\d+): ([\w ]+):", done.stdout, re.MULTILINE)
    assert bool(lines) == (done.returncode == 1)
    return {int(found): invariant for found, invariant in lines}


@pytest.mark.parametrize("found", FOUND, ids=lambda found: found.name.replace(" ", "-"))
@pytest.mark.second_tier
def test_what_was_found_comes_back_without_its_fix(found: Found, tmp_path: Path) -> None:
    mended = copied(tmp_path / "mended", FORGETS * found.forgets)
    assert worlds(mended, found.profile, found.seed) == {}
    assert found.seed in worlds(without(found, tmp_path / "not"), found.profile, found.seed)


def test_the_docs_tell_of_these_seeds() -> None:
    told = re.findall(r"^\| `(\w+)` (\d+) \|", DOCS.read_text(encoding="utf-8"), re.MULTILINE)
    assert told == [(found.profile, str(found.seed)) for found in FOUND]


def main() -> None:
    """Print for each row the seeds below 2000 that fail without its fix and pass with it."""
    import tempfile

    for found in FOUND:
        with tempfile.TemporaryDirectory() as name:
            broken = worlds(without(found, Path(name)), found.profile, 0, 2000)
            mended = copied(Path(name, "mended"), FORGETS * found.forgets)
            good = [seed for seed in broken if not worlds(mended, found.profile, seed)]
        print(found.name, found.profile, good[:10], flush=True)


if __name__ == "__main__":
    main()
