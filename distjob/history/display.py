"""Show a reservation as one operation with its steps, in ``distjob history`` and on its page.

The history has an entry for the operation, and one for each owner of its job: `reserve`, each step,
and `end_reservation`. An owner's entry lasts until the next owner comes, so the last one repeats
the end of the operation. In the same way, the last owner of an accepted job repeats its removal by
an operator. Programs get these entries unchanged.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter

from msgspec.structs import replace

from distjob._util.scrub import scrubbed
from distjob.history.rules import History, HistoryEntry, Outcome, is_accepted, is_reservation
from distjob.rules.ticket import Left

_STEP = re.compile(r", step \d+$")
"""The end of ``api`` from a reservation's first step on; see `distjob.history.rules.entry_of`."""
_REMOVALS = (Outcome.DISCARDED, Outcome.EVICTED)
_REPORT = attrgetter("job", "job_name", "api", "controller", "host", "pid", "outcome", "by")
"""The fields that are equal in the two reports of one removal."""


def for_display(history: History) -> History:
    """Return ``history`` with one entry for each operation, and one for each of its steps.

    Call this before `distjob.history.rules.select`, which can omit a part of an operation.
    """
    operations = {(e.job, e.job_name): e for e in history.entries if is_reservation(e)}
    removed = defaultdict(list)
    for entry in sorted(history.entries, key=_end):
        if is_accepted(entry) and entry.outcome in _REMOVALS:
            removed[_REPORT(entry)].append(entry)
    owners, shown = defaultdict(list), []
    for entry in history.entries:
        if entry.token and (entry.job, entry.job_name) in operations:
            owners[entry.job, entry.job_name].append(entry)
        elif not is_reservation(entry):
            shown.append(_without_repeated_removal(entry, removed.get(_REPORT(entry), ())))
    for key, operation in operations.items():
        shown += _with_steps(operation, sorted(owners[key], key=lambda entry: entry.token or 0))
    return replace(history, entries=tuple(map(without_secrets, shown)))


def without_secrets(entry: HistoryEntry) -> HistoryEntry:
    """Return ``entry`` with the secrets hidden, in case its error was stored with them."""
    return replace(entry, reason=scrubbed(entry.reason)) if entry.error and entry.reason else entry


def _without_repeated_removal(entry: HistoryEntry, removed: Sequence[HistoryEntry]) -> HistoryEntry:
    """Leave the removal of an accepted job to that job's own entry.

    The entry of the last owner then says only how that owner has left. It ends with the job.
    ``removed`` has the removed jobs with the `_REPORT` of ``entry``, sorted by their ends.
    """
    if is_accepted(entry) or not (entry.granted and entry.ended):
        return entry
    # No field links the two entries. The removing client writes both from the same holder, and that
    # of the job last. So the job is the next one to end, whatever the clock skew is.
    index = bisect_left(removed, entry.ended, key=_end)
    if index == len(removed) or removed[index].requested > entry.granted:
        return entry
    outcome = Outcome(entry.left) if entry.left else Outcome.LOST
    return replace(entry, outcome=outcome, ended=removed[index].ended, by=None, reason=None)


def _end(entry: HistoryEntry) -> float:
    return entry.ended or 0.0


def _with_steps(operation: HistoryEntry, owners: Sequence[HistoryEntry]) -> list[HistoryEntry]:
    """Return the entries of ``operation`` and of its steps. Any of ``owners`` can be missing."""
    operation, steps = replace(operation, api=_STEP.sub("", operation.api)), list(owners)
    if not owners:
        return [operation]
    first, last = owners[0], owners[-1]
    if last.ended is None:  # the job is still in the VM's record
        reason = "waiting for a step" if last.left else None
        operation = replace(operation, outcome=Outcome.RUNNING, ended=None, reason=reason)
    elif operation.outcome is Outcome.DETACHED:
        # A stored operation can lack its end if an operator has adopted and ended the job.
        operation = replace(
            operation, outcome=last.outcome, ended=last.ended, by=last.by, reason=last.reason
        )
    else:  # no step ends the job; an end, a late `reserve` or an operator does
        steps = [owner for owner in owners if owner.outcome is not Outcome.ENDED]
    if first.left is Left.DETACHED and not _STEP.search(first.api):  # `reserve` is no step either
        steps = [owner for owner in steps if owner is not first]
        operation = replace(
            first,
            ticket=operation.ticket,
            outcome=operation.outcome,
            ended=operation.ended,
            by=operation.by,
            reason=operation.reason,
            left=None,
            left_at=None,
        )
    return [operation, *map(_step, steps)]


def _step(owner: HistoryEntry) -> HistoryEntry:
    """Return the part of an entry that describes the owner's own time with the job."""
    if owner.outcome is Outcome.DETACHED and owner.reason:  # such as the time limit
        return replace(owner, ended=owner.left_at, left=None, left_at=None)
    if owner.left:
        outcome = Outcome.ENDED if owner.left is Left.DETACHED else Outcome.ORPHANED
        ended = owner.left_at or owner.ended
        return replace(
            owner, outcome=outcome, ended=ended, by=None, reason=None, left=None, left_at=None
        )
    if owner.outcome is Outcome.EVICTED:  # the operation's entry says by whom, and why
        return replace(owner, outcome=Outcome.LOST, by=None, reason=None)
    return owner
