"""The sequential reference model of one VM: which operations are valid in which state.

The model has no queue; the simulation and the explorer check first-come-first-served order. A job
is identified by its slot and its token, because two grants in one commit have the same token. A
grant that no worker observed gets `UNKNOWN_TOKEN`, and serves only to explain a refused begin.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

DEFAULT_MASK = frozenset(("query", "destroy", "abort"))
UNKNOWN_TOKEN = -1
GRANTS = frozenset(("begin", "step", "adopt"))
READS = frozenset(("busy", "abort", "status", "holds"))
"""Operations that do not change the state."""


class Op(NamedTuple):
    """One operation as its caller observed it. Times are monotonic seconds."""

    what: str
    """The kind of operation:

    - grants: ``begin``, ``step`` (a nested job), ``adopt``;
    - other writes: ``end``, ``allow``, ``detach``, ``discard``, ``evict``;
    - reads: ``busy`` (a refused begin), ``abort``, ``status``, ``holds`` (a successful lease
      check);
    - ``void``: not a call, but a marker that the job may expire with its session from now on.
    """
    began: float
    returned: float = math.inf
    """The latest time at which the operation can have taken effect."""
    slots: tuple[str, ...] = ()
    token: int = 0
    """The job's fencing token, or 0 if the caller did not receive one."""
    job: str = ""
    """The job type. If it is empty, the type is unknown and is not checked against the mask."""
    more: Any = None
    """Details that depend on the kind of operation:

    - ``step``: the token of the parent async job;
    - ``begin`` of an async job, and ``allow``: the mask;
    - ``status``: the sync, agent and async tokens, and the mask;
    - ``evict``: the slot and token of each evicted job;
    - ``void``: an `Expiry`.
    """
    sure: bool = True
    """False if the operation is uncertain: it may never have taken effect."""
    who: str = ""
    """The worker thread that made the call."""


class Expiry(NamedTuple):
    """The possible outcomes for a job whose session ends."""

    gone: bool
    """The job may be removed."""
    left: bool
    """The job may remain without an owner."""


class State(NamedTuple):
    """The state of one VM. Each slot has the token of its job, or 0 if it is free."""

    sync: int = 0
    agent: int = 0
    long: int = 0
    """The async slot."""
    both: bool = False
    """Whether one job holds both the sync slot and the agent slot."""
    job: str = ""
    """The type of the job in the sync slot, if known."""
    parent: int = 0
    """The token of the parent async job, if the sync slot holds a nested job."""
    left: bool = False
    """Whether the async job has no owner."""
    mask: frozenset[str] | None = DEFAULT_MASK
    """The mask of the async job, or None if unknown."""
    last: int = 0
    """The largest token granted so far."""

    def token_in(self, slot: str) -> int:
        """Return the token in ``slot``, or 0 if the slot is free."""
        return self.sync if slot == "sync" else self.agent if slot == "agent" else self.long

    def free(self, slot: str) -> State:
        """Return the state after the job in ``slot`` has ended."""
        if slot == "async":
            return self._replace(long=0, left=False, mask=DEFAULT_MASK)
        if self.both:
            return self._replace(sync=0, agent=0, both=False, job="", parent=0)
        if slot == "sync":
            return self._replace(sync=0, job="", parent=0)
        return self._replace(agent=0)

    def __str__(self) -> str:
        tokens = {"sync": self.sync, "agent": self.agent, "async": self.long}
        held = [
            f"{slot}={'?' if token == UNKNOWN_TOKEN else token}"
            for slot, token in tokens.items()
            if token
        ]
        return " ".join(held) + " (no owner)" * self.left or "idle"


class Model:
    """The state transitions of one VM: by an operation, or by the expiry of a session."""

    def __init__(self) -> None:
        self.expirable: dict[tuple[str, int], Expiry] = {}
        """The jobs whose session has ended or may end, by slot and token."""

    def apply(self, state: State, op: Op) -> State | None:
        """Return the state after ``op`` takes effect, or None if ``state`` does not allow it."""
        match op.what:
            case "begin" | "step" | "adopt":
                return _grant(state, op)
            case "end":
                return state.free(op.slots[0]) if state.token_in(op.slots[0]) == op.token else None
            case "holds":
                held = state.token_in(op.slots[0]) == op.token
                return state if held and not (state.left and op.slots[0] == "async") else None
            case "busy":
                return None if _can_grant(state, op) else state
            case "allow":
                owned = state.long == op.token and not state.left
                return state._replace(mask=op.more) if owned else None
            case "detach":
                owned = state.long == op.token and not state.left
                return state._replace(left=True) if owned else None
            case "discard":
                owner_gone = state.left or ("async", op.token) in self.expirable
                present = state.long and op.token in (0, state.long)
                return _force_remove(state, "async") if present and owner_gone else None
            case "evict":
                return _evict(state, op)
            case "abort":
                return state if state.long == op.token else None
            case "status":
                same_tokens = (state.sync, state.agent, state.long) == op.more[:3]
                mask_known = state.long and state.mask is not None
                return (
                    state if same_tokens and (not mask_known or op.more[3] == state.mask) else None
                )
        raise ValueError(f"unknown kind of operation: {op}")

    def after_expiry(self, state: State) -> Iterator[State]:
        """Yield each state that can follow ``state`` when the session of one job ends."""
        for slot in ("sync", "agent", "async"):
            token = state.token_in(slot)
            if not token:
                continue
            expiry = (
                _UNKNOWN_JOB_EXPIRY if token == UNKNOWN_TOKEN else self.expirable.get((slot, token))
            )
            if expiry is None:
                continue
            if expiry.gone:
                yield state.free(slot)
            if expiry.left and slot == "async" and not state.left:
                yield state._replace(left=True)


_UNKNOWN_JOB_EXPIRY = Expiry(gone=True, left=True)


def _can_grant(state: State, op: Op) -> bool | None:
    """Return whether the slots of ``op`` are free and the mask allows it, or None if unknown."""
    if "async" in op.slots:
        return not state.long and not state.sync
    if "agent" in op.slots and state.agent:
        return False
    if "sync" not in op.slots:
        return True
    if state.sync:
        return False
    if op.what == "step" or not state.long:
        return True
    if state.mask is None or not op.job:
        return None
    return op.job in state.mask


def _grant(state: State, op: Op) -> State | None:
    """Return the state after the grant ``op``, or None if the grant is not valid in ``state``."""
    token = op.token or UNKNOWN_TOKEN
    last = max(state.last, op.token)
    if 0 < op.token < state.last:
        return None
    if op.token == state.last and op.token not in (state.sync, state.agent, state.long, 0):
        return None  # Only grants of one commit share a token, and those hold their slots together.
    if op.what == "adopt":
        return state._replace(long=token, left=False, last=last) if state.left else None
    if "async" in op.slots:
        mask_allows = op.more is None or not state.job or state.job in op.more
        # One commit can grant an async job and a sync job that its mask allows.
        same_commit = state.sync == op.token != 0 and mask_allows
        if state.long or (state.sync and not same_commit):
            return None
        return state._replace(long=token, mask=op.more, left=False, last=last)
    if _can_grant(state, op) is False:
        return None
    if op.slots == ("agent",):
        return state._replace(agent=token, last=last)
    if op.what == "step":
        parent_owned = state.long and op.more in (None, state.long) and not state.left
        if not parent_owned:
            return None
        return state._replace(sync=token, job=op.job, parent=state.long, last=last)
    if "agent" in op.slots:
        return state._replace(sync=token, agent=token, both=True, job=op.job, last=last)
    return state._replace(sync=token, job=op.job, last=last)


def _force_remove(state: State, slot: str) -> State:
    """Return the state after the job in ``slot`` is evicted or discarded, with any nested job."""
    if slot == "async" and state.parent == state.long:
        state = state.free("sync")
    return state.free(slot)


def _evict(state: State, op: Op) -> State | None:
    """Return the state after the eviction ``op``, or None if it is not valid in ``state``.

    A definite eviction requires all its jobs to be present. An uncertain one removes those that
    are.
    """
    present = [slot for slot, token in op.more if state.token_in(slot) == token]
    if op.sure and len(present) < len(op.more):
        return None
    for slot in present:
        state = _force_remove(state, slot)
    return state
