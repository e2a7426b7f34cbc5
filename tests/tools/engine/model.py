"""A reference model of the job rules, against which the simulators check every commit.

The model shares no code with `distjob.rules` and reads stored values as plain JSON, so a mistake
there is not repeated here. It is simple, slow and mutable. It knows nothing about stores, time, or
which sessions are alive.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import msgspec

ModelTicket = dict[str, Any]
"""A ticket in its stored JSON form.

``job`` is a sync job type, ``"async"`` or ``"async nested"``; it is absent for an agent job alone.
``kind`` is the type of the async job. ``parent`` is the ticket id of a nested job's async job.
"""

_DEFAULT_MASK = ("query", "destroy", "abort")
_NEW_ASYNC_STATE = {
    "mask": _DEFAULT_MASK,
    "left": "",
    "phase": "",
    "progress": None,
    "abort": None,
    "outlives": False,
}
"""The stored fields of a new async job. ``left`` is the field behind `ModelRecord.owner_gone`."""
_MAX_QUEUE_LENGTH = 10_000


def mask_of(ticket: ModelTicket) -> tuple[str, ...]:
    """Return the job types that an async job admits when it is first granted."""
    return tuple(ticket.get("mask") or _DEFAULT_MASK)


def slots_of(ticket: ModelTicket) -> list[str]:
    """Return the slots that a ticket occupies once it is granted."""
    job = ticket.get("job")
    slots = [] if job is None else ["async" if job == "async" else "sync"]
    return [*slots, "agent"] if ticket.get("agent") else slots


def may_outlive(ticket: ModelTicket) -> bool:
    """Return whether an async job was requested with the owner-loss policy ``orphan``."""
    return bool(ticket.get("on_owner_loss") == "orphan")


def _unpack_queue(tables: dict[str, Any]) -> Iterator[ModelTicket]:
    """Yield the queued tickets. The stored queue keeps repeated fields in lookup tables."""
    for session_index, name, request_index, requested_at in tables["tickets"]:
        session, controller_index, pid = tables["sessions"][session_index]
        controller, host = tables["controllers"][controller_index]
        yield {
            **tables["requests"][request_index],
            # An id of the form "<session>.<suffix>" is stored as ".<suffix>".
            "id": session + name if name.startswith(".") else name,
            "session": session,
            "owner": {"controller": controller, "host": host, "pid": pid},
            "asked": requested_at,
        }


class ModelRecord:
    """The jobs of one VM, decoded from a stored value. No value means that the VM is idle."""

    def __init__(self, value: bytes | None = None) -> None:
        # A value is a record, followed by one line for each append (a change to the queue only).
        # Each line has a header with a checksum before its JSON. The model skips the header.
        head, *log_entries = (value or b"{}").split(b"\n")
        raw = msgspec.json.decode(head[head.index(b"{") :])
        holders = {slot: raw[slot] for slot in ("sync", "agent", "async") if raw.get(slot)}
        self.slots: dict[str, ModelTicket] = {slot: holders[slot]["ticket"] for slot in holders}
        """The ticket in each occupied slot."""
        self.tokens: dict[str, int] = {slot: holders[slot].get("token", 0) for slot in holders}
        """The fencing token of each slot: the record version of the commit that granted the job.

        That commit itself stores 0, because its version is not known yet.
        """
        stored = holders.get("async", {})
        self.async_state: dict[str, Any] = {
            name: stored.get(name, default) for name, default in _NEW_ASYNC_STATE.items()
        }
        """The async job's mask, phase, progress and other changeable fields."""
        self.async_state["mask"] = tuple(self.async_state["mask"])
        self.queue = list(_unpack_queue(raw["queue"])) if "queue" in raw else []
        """The waiting tickets, oldest first."""
        self.eviction_notices: dict[str, str] = {
            notice["ticket"]: notice["session"] for notice in raw.get("evicted", ())
        }
        """Evicted waiters that have not yet seen their eviction: session id by ticket id."""
        self.newly_granted: set[str] = set()
        """The ids of the tickets granted since this object was created or copied."""
        self.log = [msgspec.json.decode(entry[entry.index(b"{") :]) for entry in log_entries]
        """The log entries. Those of a value that was just committed were kept by the store."""
        for entry in self.log:
            self._apply_log_entry(entry)

    def _apply_log_entry(self, entry: dict[str, Any]) -> None:
        """Add a ticket to the end of the queue, or remove tickets from it. Grant nothing."""
        ticket = entry.get("joins")
        if ticket and ticket["id"] not in self.ids():
            self.queue.append(ticket)
        self.queue = [t for t in self.queue if t["id"] not in entry.get("leave", ())]

    def is_valid_append(self, new: ModelRecord, author: str) -> bool:
        """Return whether an append by the session ``author`` may turn this record into ``new``.

        An append either queues one ticket of its author or removes queued tickets of its author.
        """
        kept = [ticket for ticket in self.queue if ticket in new.queue]
        removed = [ticket for ticket in self.queue if ticket not in kept]
        added = new.queue[len(kept) :]
        return (
            all(ticket["session"] == author for ticket in (*removed, *added))
            and (not added or (len(added) == 1 and not removed))
            and new.queue == [*kept, *added]
            and self.slots == new.slots
            and self.eviction_notices == new.eviction_notices
        )

    def copy(self) -> ModelRecord:
        """Return an independent copy, with empty `tokens` and `newly_granted`."""
        other = object.__new__(ModelRecord)
        other.slots = dict(self.slots)
        other.tokens = {}
        other.async_state = dict(self.async_state)
        other.queue = list(self.queue)
        other.eviction_notices = dict(self.eviction_notices)
        other.newly_granted = set()
        other.log = []
        return other

    @property
    def async_job(self) -> ModelTicket | None:
        """The ticket of the async job's current or last owner, or None if the slot is free."""
        return self.slots.get("async")

    @property
    def owner_gone(self) -> str:
        """``"orphaned"`` or ``"detached"`` if the async job has no owner, and otherwise empty."""
        return str(self.async_state["left"])

    @property
    def outlives(self) -> bool:
        """Whether the async job survives its owner's session.

        If the ticket asks for this (`may_outlive`), the owner sets the flag once it knows of the
        grant. A job that is granted to a dead waiter therefore never becomes an orphan.
        """
        return bool(self.async_state["outlives"])

    @property
    def async_state_is_initial(self) -> bool:
        """Whether the async job, if there is one, is unchanged since its grant."""
        job = self.async_job
        return job is None or self.async_state == {**_NEW_ASYNC_STATE, "mask": mask_of(job)}

    @property
    def progress_done(self) -> float | None:
        """The ``done`` value of the async job's stored progress, if there is any."""
        done: float | None = (self.async_state["progress"] or {}).get("done")
        return done

    def tickets(self) -> Iterator[ModelTicket]:
        """Yield the holders and then the waiters. A ticket in two slots is yielded once."""
        yield from {ticket["id"]: ticket for ticket in self.slots.values()}.values()
        yield from self.queue

    def owned_tickets(self) -> Iterator[ModelTicket]:
        """Yield all tickets except that of an async job without an owner."""
        ownerless = self.async_job if self.owner_gone else None
        yield from (ticket for ticket in self.tickets() if ticket is not ownerless)

    def ids(self) -> set[str]:
        """Return the ticket ids of all holders and waiters."""
        return {ticket["id"] for ticket in self.tickets()}

    def is_granted(self, ticket_id: str) -> bool:
        """Return whether the ticket occupies a slot."""
        return any(ticket["id"] == ticket_id for ticket in self.slots.values())

    def may_start(self, ticket: ModelTicket) -> bool:
        """Return whether the ticket's slots are free and the async job's mask admits it.

        An async job also needs the sync slot to be free. The mask applies even while the async job
        has no owner.
        """
        job = ticket.get("job")
        if job is not None:
            if "sync" in self.slots:
                return False
            if "async" in self.slots and job not in ("async nested", *self.async_state["mask"]):
                return False
        return not (ticket.get("agent") and "agent" in self.slots)

    def watched_by(self, ticket: ModelTicket) -> set[str]:
        """Return the sessions whose expiry a waiter watches: its predecessor, or else holders."""
        if index := self.queue.index(ticket):
            return {self.queue[index - 1]["session"]}
        return {other["session"] for other in self.owned_tickets() if other not in self.queue}

    def is_valid_nested(self, ticket: ModelTicket) -> bool:
        """Return whether a nested job belongs to the running async job and to its owner."""
        parent = self.async_job
        if parent is None or self.owner_gone:
            return False
        claimed = (ticket["parent"], ticket["session"], ticket["kind"])
        return claimed == (parent["id"], parent["session"], parent["kind"])

    def queue_full(self, ticket: ModelTicket, max_queued: int) -> bool:
        """Return whether ``max_queued`` or the fixed limit on the queue rejects the ticket.

        ``max_queued`` limits holders plus waiters; 0 means no limit. Async and destroy jobs are
        exempt from it, but not from the fixed limit.
        """
        exempt = ticket.get("job") in ("async", "destroy")
        too_many = not exempt and 0 < max_queued < len(self.ids()) + 1
        return too_many or (len(self.queue) >= _MAX_QUEUE_LENGTH and not self.may_start(ticket))

    def add(self, ticket: ModelTicket) -> None:
        """Grant the ticket if it may start, and queue it otherwise."""
        if self.may_start(ticket):
            self._grant(ticket)
        else:
            self.queue.append(ticket)

    def remove(self, ids: Collection[str]) -> None:
        """Remove tickets and their queued nested jobs. Do not grant the freed slots yet."""
        for slot in [slot for slot, ticket in self.slots.items() if ticket["id"] in ids]:
            del self.slots[slot]
        self._dequeue(ids)
        if "async" not in self.slots:
            self.async_state = dict(_NEW_ASYNC_STATE)

    def expire(self, ids: Collection[str]) -> None:
        """Remove tickets of expired sessions. An async job that `outlives` becomes an orphan."""
        job = self.async_job
        if job is not None and job["id"] in ids and self.outlives and not self.owner_gone:
            self._dequeue([job["id"]])
            self.async_state["left"] = "orphaned"
            ids = set(ids) - {job["id"]}
        self.remove(ids)

    def evict(self, ids: Collection[str]) -> None:
        """Remove tickets by force, with all their nested jobs, and leave notices for waiters.

        One commit can combine several changes. A ticket that an earlier change in this commit
        granted also gets a notice, because its client still believes that it waits. So does a
        job that was asked to abort.
        """
        evicted = {t["id"] for t in self.tickets() if t["id"] in ids or t.get("parent", "") in ids}
        holders = [t for t in self.slots.values() if t["id"] in self.newly_granted]
        if self.async_job and self.async_state["abort"] and not self.owner_gone:
            holders.append(self.async_job)
        self.eviction_notices |= {
            t["id"]: t["session"] for t in (*holders, *self.queue) if t["id"] in evicted
        }
        self.remove(evicted)

    def detach(self) -> None:
        """Mark the async job as detached by its owner, and remove its queued nested jobs."""
        job = self.async_job
        if job is not None:
            self._dequeue([job["id"]])
            self.async_state["left"] = "detached"

    def adopt(self, ticket: ModelTicket) -> None:
        """Make ``ticket`` the owner of the async job, keeping its mask, phase and progress."""
        self.slots["async"] = ticket
        self.async_state = {**self.async_state, "left": "", "outlives": may_outlive(ticket)}

    def grant_waiters(self) -> None:
        """Repeatedly grant the oldest waiter that may start.

        One more rule mirrors libvirt. Suppose that a sync job was just granted and no async job
        runs. The oldest waiting async job then starts as well, if its mask admits that sync job
        and every older waiter.
        """
        sync_before = self.slots.get("sync")
        while waiter := next((t for t in self.queue if self.may_start(t)), None):
            self._grant(waiter)
            self.queue.remove(waiter)
        sync = self.slots.get("sync")
        if sync is None or sync is sync_before or "async" in self.slots:
            return
        async_waiter = next((t for t in self.queue if t.get("job") == "async"), None)
        if async_waiter is None or sync.get("job") not in mask_of(async_waiter):
            return
        older = self.queue[: self.queue.index(async_waiter)]
        if all(t.get("job") in (None, *mask_of(async_waiter)) for t in older):
            self._grant(async_waiter)
            self.queue.remove(async_waiter)

    def _dequeue(self, ids: Collection[str]) -> None:
        """Remove tickets from the queue, with their nested jobs that wait or were just granted."""
        self.queue = [t for t in self.queue if t["id"] not in ids and t.get("parent") not in ids]
        sync = self.slots.get("sync", {})
        if sync.get("parent") in ids and sync["id"] in self.newly_granted:
            del self.slots["sync"]

    def _grant(self, ticket: ModelTicket) -> None:
        self.newly_granted.add(ticket["id"])
        for slot in slots_of(ticket):
            self.slots[slot] = ticket
            if slot == "async":
                self.async_state = {**_NEW_ASYNC_STATE, "mask": mask_of(ticket)}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ModelRecord) and str(self) == str(other)

    __hash__ = None  # type: ignore[assignment]  # instances are mutable

    def __str__(self) -> str:
        """Format the record as ``[holders | waiters]``. `__eq__` compares this text."""
        parts = [f"{slot}={self.slots[slot]['id']}" for slot in sorted(self.slots)]
        if "async" in self.slots:
            state = self.async_state
            parts.append(f"mask={','.join(state['mask'])}")
            if self.owner_gone:
                parts.append(f"owner_gone={self.owner_gone}")
            if state["phase"]:
                parts.append(f"phase={state['phase']}")
            if state["abort"]:
                parts.append(f"abort={state['abort'].get('reason')}")
        parts += [f"evicted={ticket_id}" for ticket_id in sorted(self.eviction_notices)]
        queue = " ".join(ticket["id"] for ticket in self.queue)
        return f"[{' '.join(parts)} | {queue}]"
