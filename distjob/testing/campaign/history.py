"""From what players have written to operations of the model, by VM.

With care for what nobody knows. A begin that was cut off may have been granted its job, for as long
as a commit may be late; so may one whose session was lost while it waited, before it asked again. A
job that others have seen, and whose caller was never told, was granted before it was seen. And a
job that was not ended in good order may end at any time, but not while its holder rightly believes.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from distjob.testing.campaign.model import FIRST_MASK, GRANTS, Fate, Op

Fact = dict[str, Any]
TIDY = 0.9
"""Seconds past its deadline in which a begin has tidied up, or leaves that to the background."""
PAUSE_SLACK = 0.5
"""Seconds by which a client may start to count a pause of grants later than the journal does."""
UNCHANGED = frozenset(("BackendUnavailable", "JobEvicted", "JobTimeout", "NotOwner", "WrongJob"))
"""Errors that say that the caller has no job."""


def calls(file: Path) -> list[Fact]:
    """What one player did, with what it was ``told``. A line that its death cut off is none."""
    found: dict[int, Fact] = {}
    pauses: list[tuple[float, float]] = []
    lost, death = [], file.with_suffix(".killed")
    killed = float(death.read_text()) if death.exists() else math.inf
    for line in file.read_text(encoding="utf-8").splitlines(keepends=True):
        if not line.endswith("\n"):
            continue
        fact = json.loads(line)
        if "what" in fact:
            found[fact["n"]] = fact
        elif "n" in fact:
            found[fact["n"]]["told"] = fact
        elif "lost" in fact:
            lost.append(fact["at"])
        elif "paused" in fact:
            pauses.append((fact["at"], fact["at"] + fact["paused"] + PAUSE_SLACK))
    for call in found.values():
        told = call.setdefault("told", {"error": "killed", "at": killed})
        call["lost"] = any(call["at"] <= at <= told["at"] for at in lost)
        call["paused"] = any(call["at"] <= end and began <= told["at"] for began, end in pauses)
    return [one for call in found.values() for one in _each(call)]


def _each(call: Fact) -> Iterator[Fact]:
    """What it did to each VM, if to several."""
    told = call["told"]
    if call["what"] == "several":
        for vm in call["vms"]:
            yield {**call, "vm": vm, "told": {**told, "token": told.get("tokens", {}).get(vm, 0)}}
    elif call["what"] == "end several":
        for vm, token in call["tokens"].items():
            yield {**call, "what": "end", "vm": vm, "of": token}
    else:
        yield call


def served(folder: Path, since: float) -> set[str]:
    """The VMs of which a player was granted a job since then."""
    granted = re.compile(r'"vm": "([^"]+)", "at": ([\d.]+), "token": [1-9]\d*}$', re.MULTILINE)
    texts = (file.read_text(encoding="utf-8") for file in folder.glob("*.jsonl"))
    return {vm for text in texts for vm, at in granted.findall(text) if float(at) > since}


def refusals(file: Path) -> Iterator[Fact]:
    """Writes that the guard has refused to this player."""
    for line in file.read_text(encoding="utf-8").splitlines():
        if line.startswith('{"refused"') and line.endswith("}"):
            yield json.loads(line)


def histories(made: Iterable[Fact], late: float) -> Mapping[str, list[Op]]:
    """The operations of each VM. ``late``: seconds for which a commit may be under way."""
    by_vm: defaultdict[str, list[Fact]] = defaultdict(list)
    for call in made:
        by_vm[call["vm"]].append(call)
    return {vm: _history(here, late) for vm, here in sorted(by_vm.items())}


def _history(made: list[Fact], late: float) -> list[Op]:
    ops = [op for call in made for op in _of(call, late)]
    forced: dict[int, float] = {}
    """Since when a job may have been taken by force, of which its holder hears a moment later."""
    taken = [(op, one) for op in ops if op.what == "evict" for one in op.more]
    for op, (_, token) in taken:
        forced[token] = min(op.began, forced.get(token, math.inf))
    for number, op in enumerate(ops):
        # Whose end has no reply at first, and finds the job gone, is not told who has ended it.
        if op.what == "end" and any(
            one == (op.slots[0], op.token)
            and evict.began < op.returned
            and op.began < evict.returned
            for evict, one in taken
        ):
            ops[number] = op._replace(sure=False)
    known = [op for op in ops if op.what != "holds" or op.returned < forced.get(op.token, math.inf)]
    return [*known, *_fates(made, known), *_unheard(made, known)]


# -- one call -------------------------------------------------------------------------------------


def _of(call: Fact, late: float) -> Iterator[Op]:
    told, what, slots = call["told"], call["what"], tuple(call.get("slots", ()))
    error = told.get("error", "")
    op = Op(what, call["at"], told["at"], slots, told.get("token", 0), who=call.get("who", ""))
    unknown = op._replace(returned=op.returned + late, sure=False)
    if what in ("begin", "try", "step", "adopt", "several"):
        yield from _begin(call, op, unknown, error)
    elif what == "abort" and not error:
        yield op._replace(slots=("async",))
    elif what == "status" and not error:
        held = told["held"]
        tokens = (held.get(slot, (0, ""))[0] for slot in ("sync", "agent", "async"))
        yield op._replace(more=(*tokens, frozenset(told["mask"] or ())))
    elif what == "evict":
        took = told.get("took", call["held"])
        more = tuple((slot, token) for slot, token, *_ in took)
        yield (unknown if error else op)._replace(more=more)
    elif what == "discard" and error not in UNCHANGED:
        yield (unknown if error else op)._replace(slots=("async",))
    elif what == "allow" and error in ("", "OutcomeUnknown", "killed"):
        mask = frozenset((*call["mask"], "destroy"))
        yield (unknown if error else op)._replace(token=call["of"], more=mask)
    elif what in ("end", "detach", "holds") and not error:
        yield op._replace(token=call["of"])


def _begin(call: Fact, op: Op, unknown: Op, error: str) -> Iterator[Op]:
    what = "begin" if op.what in ("try", "several") else op.what
    more = call.get("of")
    if op.slots == ("async",) and what == "begin":
        more = FIRST_MASK if call["mask"] is None else frozenset((*call["mask"], "destroy"))
    about: dict[str, Any] = {"what": what, "job": call.get("job", ""), "more": more}
    if op.token:
        yield op._replace(**about)
    elif op.what == "several" and error in UNCHANGED:
        yield op._replace(**about, sure=False)  # held perhaps, while it waited for the other
    elif error in ("", "JobTimeout") and not call.get("paused"):
        yield op._replace(**{**about, "what": "busy"})
    # The ticket of who was told so late is taken out behind it, perhaps after a grant.
    late = error == "JobTimeout" and op.returned - op.began > call.get("wait", math.inf) + TIDY
    if late or (error and error not in UNCHANGED):
        yield unknown._replace(**about)
    elif call["lost"]:
        yield op._replace(**about, token=0, sure=False)


# -- what nobody has said --------------------------------------------------------------------------


def _fates(made: list[Fact], ops: list[Op]) -> Iterator[Op]:
    """Jobs that were not ended in good order may end by themselves."""
    ended = {(op.slots, op.token) for op in ops if op.what in ("end", "detach")}
    tried = {
        (tuple(call["slots"]), call["of"]) for call in made if call["what"] in ("end", "detach")
    }
    given = {(tuple(call["slots"]), call["of"]) for call in made if call["what"] == "detach"}
    stay = {call["told"].get("token") for call in made if call.get("stays")}
    for op in ops:
        if op.what not in GRANTS or not op.token or (op.slots, op.token) in ended:
            continue
        adopted = op.what == "adopt"
        stays = adopted or (op.slots == ("async",) and op.token in stay)
        stays = stays or (op.slots, op.token) in given
        gone = adopted or not stays or (op.slots, op.token) in tried
        for slot in op.slots:
            yield Op("void", op.began, slots=(slot,), token=op.token, more=Fate(gone, left=stays))


def _unheard(made: list[Fact], ops: list[Op]) -> Iterator[Op]:
    """Grants that others saw, and nobody was told of."""
    grants = [op for op in ops if op.what in GRANTS and op.token]
    told = {(slot, op.token) for op in grants for slot in op.slots}
    seen: dict[tuple[int, str], float] = {}
    for call in made:
        for slot, token, job in _seen(call["told"]):
            if (slot, token) not in told:
                at = call["told"]["at"]
                seen[token, job] = min(at, seen.get((token, job), math.inf))
    for (token, job), until in seen.items():
        since = max((op.began for op in grants if op.token < token), default=0.0)
        names, _, agent = job.partition("agent ")
        slots: tuple[str, ...] = (
            ("async",) if job.startswith("async") else ("sync",) if names else ()
        )
        slots = (*slots, "agent") if agent else slots
        op = Op("begin", since, until, slots, token, sure=False)
        if "async" in slots:
            yield op
            yield op._replace(what="adopt")
        elif names.startswith("nested"):
            yield op._replace(what="step")
        else:
            yield op._replace(job=names.removesuffix(" + "))
        for slot in slots:
            yield Op("void", since, slots=(slot,), token=token, more=Fate(gone=True, left=True))


def _seen(told: Fact) -> Iterator[tuple[str, int, str]]:
    """Jobs that an answer names, by slot, token and name."""
    for slot, (token, job) in told.get("held", {}).items():
        yield slot, token, job
    for slot, token, job in told.get("took", ()):
        yield slot, token, job
    if "job" in told:
        yield "async", told["token"], told["job"]
