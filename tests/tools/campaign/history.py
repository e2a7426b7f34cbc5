"""Convert the workers' journals into a history of model operations for each VM.

Each history is then checked for linearizability against `tools.campaign.model`, the
sequential model of one VM. `tools.campaign.journal` describes the journal format.

A token of 0 means that the caller received none.

The conversion allows for outcomes that no worker observed:

- An interrupted begin may have been granted, for as long as a commit can be delayed.
- A begin whose session was lost while it waited may have been granted before it retried.
- A `begin_many` that waited for another VM may have held a job, ended it and begun it again.
- A job that other workers saw, but whose caller got no reply, was granted before they saw it.
- A job that was not ended normally may expire at any time, but not before its holder's last
  successful lease check.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from distjob.protocol.begin_many import MAX_NESTED_DELAY
from tools.campaign.model import DEFAULT_MASK, GRANTS, Expiry, Op

Entry = dict[str, Any]
"""One decoded line of a journal."""
WITHDRAW_GRACE = 0.9
"""Seconds after its deadline by which a begin has withdrawn its ticket, or has left that to
background cleanup.
"""
PAUSE_SLACK = 0.5
"""Seconds by which a client may start to count a pause of grants later than the journal does.

A store pauses grants after it may have lost writes. A begin may then time out on an idle VM.
"""
NO_JOB_ERRORS = frozenset(
    ("BackendUnavailable", "JobEvicted", "JobTimeout", "NotOwner", "WrongJob")
)
"""Errors after which the caller certainly has no job."""


def read_calls(file: Path) -> list[Entry]:
    """Read the calls in one worker's journal. A last line truncated by a kill is ignored.

    Three keys are added to each call: ``result`` is the line written when the call returned (or the
    error "killed"), ``lost`` says whether the session was lost during the call, and ``paused`` says
    whether grants were paused during the call.
    """
    calls: dict[int, Entry] = {}
    pauses: list[tuple[float, float]] = []
    session_losses = []
    kill_file = file.with_suffix(".killed")
    killed_at = float(kill_file.read_text()) if kill_file.exists() else math.inf
    for line in file.read_text(encoding="utf-8").splitlines(keepends=True):
        if not line.endswith("\n"):
            continue
        entry = json.loads(line)
        if "what" in entry:
            calls[entry["n"]] = entry
        elif "n" in entry:
            calls[entry["n"]]["result"] = entry
        elif "lost" in entry and "refused" not in entry:
            session_losses.append(entry["at"])
        elif "paused" in entry:
            pauses.append((entry["at"], entry["at"] + entry["paused"] + PAUSE_SLACK))
    for call in calls.values():
        result = call.setdefault("result", {"error": "killed", "at": killed_at})
        call["lost"] = any(call["at"] <= at <= result["at"] for at in session_losses)
        call["paused"] = any(call["at"] <= end and began <= result["at"] for began, end in pauses)
    return [vm_call for call in calls.values() for vm_call in _split_by_vm(call)]


def _split_by_vm(call: Entry) -> Iterator[Entry]:
    """Split a call on several VMs into one call for each VM. Yield other calls unchanged."""
    result = call["result"]
    if call["what"] == "several":
        for vm in call["vms"]:
            yield {
                **call,
                "vm": vm,
                "result": {**result, "token": result.get("tokens", {}).get(vm, 0)},
            }
    elif call["what"] == "end several":
        for vm, token in call["tokens"].items():
            yield {**call, "what": "end", "vm": vm, "of": token}
    else:
        yield call


def vms_granted_since(folder: Path, since: float) -> set[str]:
    """Return the VMs on which any worker was granted a job after the instant ``since``."""
    grant_line = re.compile(r'"vm": "([^"]+)", "at": ([\d.]+), "token": [1-9]\d*}$', re.MULTILINE)
    texts = (file.read_text(encoding="utf-8") for file in folder.glob("*.jsonl"))
    return {vm for text in texts for vm, at in grant_line.findall(text) if float(at) > since}


def read_refused_writes(file: Path) -> Iterator[Entry]:
    """Yield the entries of one journal that record a write refused by the fencing guard."""
    for line in file.read_text(encoding="utf-8").splitlines():
        if line.startswith('{"refused"') and line.endswith("}"):
            yield json.loads(line)


def build_histories(calls: Iterable[Entry], max_delay: float) -> Mapping[str, list[Op]]:
    """Return the operations of each VM. A commit may be in flight for ``max_delay`` seconds."""
    by_vm: defaultdict[str, list[Entry]] = defaultdict(list)
    for call in calls:
        by_vm[call["vm"]].append(call)
    return {vm: _build_history(vm_calls, max_delay) for vm, vm_calls in sorted(by_vm.items())}


def _build_history(calls: list[Entry], max_delay: float) -> list[Op]:
    """Return the operations for the calls on one VM, including inferred grants and expiries."""
    ops = [op for call in calls for op in _call_ops(call, max_delay)]
    evictions = [(op, job) for op in ops if op.what == "evict" for job in op.more]
    for index, op in enumerate(ops):
        # If an end gets no reply and its retry finds the job gone, the caller cannot tell whether
        # its own commit or a concurrent eviction removed the job.
        if op.what == "end" and any(
            job == (op.slots[0], op.token)
            and evict.began < op.returned
            and op.began < evict.returned
            for evict, job in evictions
        ):
            ops[index] = op._replace(sure=False)
    # A holder learns of an eviction with a delay, so drop its lease checks from then on.
    evicted_at: dict[int, float] = {}
    for op, (_, token) in evictions:
        evicted_at[token] = min(op.began, evicted_at.get(token, math.inf))
    ops = [
        op for op in ops if op.what != "holds" or op.returned < evicted_at.get(op.token, math.inf)
    ]
    return [*ops, *_possible_expiries(calls, ops), *_unreported_grants(calls, ops)]


# -- operations for one call ----------------------------------------------------------------------


def _call_ops(call: Entry, max_delay: float) -> Iterator[Op]:
    """Yield the model operations for one call. A call that certainly had no effect yields none.

    ``sure=False`` marks an operation that may never have taken effect. See `Op` for ``more``.
    ``call["of"]`` is the token of the job that the call acts on.

    Most kinds are named after a method of the client or the lease. "try" is `try_begin`, "several"
    is `begin_many`, "step" begins a job nested in an async job, and "holds" is a lease check. Four
    kinds act on the async job: "abort" asks it to stop, "detach" leaves it without an owner,
    "adopt" takes over such a job, and "discard" ends such a job.
    """
    result, kind, slots = call["result"], call["what"], tuple(call.get("slots", ()))
    error = result.get("error", "")
    op = Op(kind, call["at"], result["at"], slots, result.get("token", 0), who=call.get("who", ""))
    unknown = op._replace(returned=op.returned + max_delay, sure=False)
    if kind in ("begin", "try", "step", "adopt", "several"):
        yield from _begin_ops(call, op, unknown, error)
    elif kind == "abort" and not error:
        yield op._replace(slots=("async",))
    elif kind == "status" and not error:
        held = result["held"]
        tokens = (held.get(slot, (0, ""))[0] for slot in ("sync", "agent", "async"))
        yield op._replace(more=(*tokens, frozenset(result["mask"] or ())))
    elif kind == "evict":
        evicted = result.get("took", call["held"])
        details = tuple((slot, token) for slot, token, *_ in evicted)
        yield (unknown if error else op)._replace(more=details)
    elif kind == "discard" and error not in NO_JOB_ERRORS:
        yield (unknown if error else op)._replace(slots=("async",))
    elif kind == "allow" and error in ("", "OutcomeUnknown", "killed"):
        # The mask lists the job types that an async job allows. It always includes "destroy".
        mask = frozenset((*call["mask"], "destroy"))
        yield (unknown if error else op)._replace(token=call["of"], more=mask)
    elif kind in ("end", "detach", "holds") and not error:
        yield op._replace(token=call["of"])


def _begin_ops(call: Entry, op: Op, unknown: Op, error: str) -> Iterator[Op]:
    """Yield the model operations for a call that requests a job.

    ``unknown`` is the variant of ``op`` that may take effect late or never.
    """
    kind = "begin" if op.what in ("try", "several") else op.what
    details = call.get("of")
    if op.slots == ("async",) and kind == "begin":
        details = DEFAULT_MASK if call["mask"] is None else frozenset((*call["mask"], "destroy"))
    fields: dict[str, Any] = {"what": kind, "job": call.get("job", ""), "more": details}
    if op.token:
        yield op._replace(**fields)
        # After `MAX_NESTED_DELAY`, a waiting `begin_many` may end a job that it holds, so that
        # nested jobs can use the slot, and begin it again. The caller never sees the first grant.
        if op.what == "several" and op.returned - op.began >= MAX_NESTED_DELAY:
            yield op._replace(**fields, token=0, sure=False)
    elif op.what == "several" and error in NO_JOB_ERRORS:
        # This job may have been held while the call waited for another of its VMs.
        yield op._replace(**fields, sure=False)
    elif error in ("", "JobTimeout") and not call.get("paused"):
        yield op._replace(**{**fields, "what": "busy"})
    # A timeout this late means that background cleanup removes the ticket, possibly after a grant.
    overdue = (
        error == "JobTimeout"
        and op.returned - op.began > call.get("wait", math.inf) + WITHDRAW_GRACE
    )
    if overdue or (error and error not in NO_JOB_ERRORS):
        yield unknown._replace(**fields)
    elif call["lost"]:
        yield op._replace(**fields, token=0, sure=False)


# -- inferred operations --------------------------------------------------------------------------


def _possible_expiries(calls: list[Entry], ops: list[Op]) -> Iterator[Op]:
    """Yield a "void" operation for each job that was not ended normally and may have expired.

    When its session ends, a job is removed (``gone``) or remains as an orphan, an async job without
    an owner (``left``). It remains if it was detached or adopted, or its begin has ``stays`` set.
    """
    ended = {(op.slots, op.token) for op in ops if op.what in ("end", "detach")}
    end_attempted = {
        (tuple(call["slots"]), call["of"]) for call in calls if call["what"] in ("end", "detach")
    }
    detached = {(tuple(call["slots"]), call["of"]) for call in calls if call["what"] == "detach"}
    orphan_policy_tokens = {call["result"].get("token") for call in calls if call.get("stays")}
    for op in ops:
        if op.what not in GRANTS or not op.token or (op.slots, op.token) in ended:
            continue
        adopted = op.what == "adopt"
        may_be_orphaned = (
            adopted
            or (op.slots == ("async",) and op.token in orphan_policy_tokens)
            or (op.slots, op.token) in detached
        )
        may_be_removed = not may_be_orphaned or (op.slots, op.token) in end_attempted
        expiry = Expiry(gone=may_be_removed, left=may_be_orphaned)
        for slot in op.slots:
            yield Op("void", op.began, slots=(slot,), token=op.token, more=expiry)


def _unreported_grants(calls: list[Entry], ops: list[Op]) -> Iterator[Op]:
    """Yield operations for jobs that other workers saw, but whose grant no caller received."""
    grants = [op for op in ops if op.what in GRANTS and op.token]
    reported = {(slot, op.token) for op in grants for slot in op.slots}
    first_seen: dict[tuple[int, str], float] = {}
    for call in calls:
        for slot, token, job in _jobs_in_result(call["result"]):
            if (slot, token) not in reported:
                at = call["result"]["at"]
                first_seen[token, job] = min(at, first_seen.get((token, job), math.inf))
    for (token, job), until in first_seen.items():
        since = max((op.began for op in grants if op.token < token), default=0.0)
        # Example names: "modify", "agent query", "modify + agent query", "async backup" and
        # "nested step of backup".
        sync_name, _, agent = job.partition("agent ")
        slots: tuple[str, ...] = (
            ("async",) if job.startswith("async") else ("sync",) if sync_name else ()
        )
        slots = (*slots, "agent") if agent else slots
        op = Op("begin", since, until, slots, token, sure=False)
        if "async" in slots:
            yield op
            yield op._replace(what="adopt")
        elif sync_name.startswith("nested"):
            yield op._replace(what="step")
        else:
            yield op._replace(job=sync_name.removesuffix(" + "))
        for slot in slots:
            yield Op("void", since, slots=(slot,), token=token, more=Expiry(gone=True, left=True))


def _jobs_in_result(result: Entry) -> Iterator[tuple[str, int, str]]:
    """Yield the slot, token and name of each job that the result of a call mentions."""
    for slot, (token, job) in result.get("held", {}).items():
        yield slot, token, job
    for slot, token, job in result.get("took", ()):
        yield slot, token, job
    if "job" in result:  # "abort" and "discard" return the async job that they acted on
        yield "async", result["token"], result["job"]
