"""The rules of jobs once more, in the dumbest way: what a simulated world is judged by.

Shares no code with `distjob.rules`, and reads a stored value as bare JSON, so that a mistake there
is not repeated here. Slow, mutable, and knows nothing of stores, sessions' lives or time.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import msgspec

PlainTicket = dict[str, Any]
"""A ticket as it stands in the store."""

_ALWAYS_ASKED = ("query", "destroy", "abort")
_FRESH = {
    "mask": _ALWAYS_ASKED,
    "left": "",
    "phase": "",
    "progress": None,
    "abort": None,
    "outlives": False,
}
"""What is said of an async job that has just begun."""


def mask_of(ticket: PlainTicket) -> tuple[str, ...]:
    """What this async job lets in from its grant on."""
    return tuple(ticket.get("mask") or _ALWAYS_ASKED)


def slots_of(ticket: PlainTicket) -> list[str]:
    """The slots that this ticket takes when it is let in."""
    job = ticket.get("job")
    slots = [] if job is None else ["async" if job == "async" else "sync"]
    return [*slots, "agent"] if ticket.get("agent") else slots


def may_outlive(ticket: PlainTicket) -> bool:
    """Whether this async job was begun so that it can stay when its owner's session ends."""
    return bool(ticket.get("on_owner_loss") == "orphan")


def _line(tables: dict[str, Any]) -> Iterator[PlainTicket]:
    """The tickets that wait, each with all that stands in other tables."""
    for session, name, request, asked in tables["tickets"]:
        of, controller, pid = tables["sessions"][session]
        owner = dict(zip(("controller", "host"), tables["controllers"][controller], strict=True))
        yield {
            **tables["requests"][request],
            "id": of + name if name.startswith(".") else name,
            "session": of,
            "owner": {**owner, "pid": pid},
            "asked": asked,
        }


class Plain:
    """A VM's jobs: who sits in which slot, and who waits, oldest first."""

    def __init__(self, value: bytes | None = None) -> None:
        head, *lines = (value or b"{}").split(b"\n")
        raw = msgspec.json.decode(head[head.index(b"{") :])
        taken = {slot: raw[slot] for slot in ("sync", "agent", "async") if raw.get(slot)}
        self.seats: dict[str, PlainTicket] = {slot: taken[slot]["ticket"] for slot in taken}
        self.tokens: dict[str, int] = {slot: taken[slot].get("token", 0) for slot in taken}
        said = taken.get("async", {})
        self.long: dict[str, Any] = {name: said.get(name, _FRESH[name]) for name in _FRESH}
        self.long["mask"] = tuple(self.long["mask"])
        self.queue = list(_line(raw["queue"])) if "queue" in raw else []
        self.told: dict[str, str] = {
            one["ticket"]: one["session"] for one in raw.get("evicted", ())
        }
        """Who waited and was evicted, and does not know it yet: ticket and session."""
        self.seated: set[str] = set()
        """Who was let in since this was copied: by the commit that is under way."""
        for line in lines:
            self._fold(msgspec.json.decode(line[line.index(b"{") :]))

    def _fold(self, entry: dict[str, Any]) -> None:
        """Somebody came to stand behind all others, or left the line; lets nobody in."""
        ticket = entry.get("joins")
        if ticket and ticket["id"] not in self.ids():
            self.queue.append(ticket)
        self.queue = [t for t in self.queue if t["id"] not in entry.get("leave", ())]

    def appended(self, new: Plain, author: str) -> bool:
        """Whether one ticket of the author's has come to ``new``, or some of them have left."""
        stay = [ticket for ticket in self.queue if ticket in new.queue]
        left = [ticket for ticket in self.queue if ticket not in stay]
        came = new.queue[len(stay) :]
        own = all(ticket["session"] == author for ticket in (*left, *came))
        either = not came or (len(came) == 1 and not left)
        same = self.seats == new.seats and self.told == new.told
        return own and either and new.queue == [*stay, *came] and same

    def copy(self) -> Plain:
        """One that can be changed without changing this one."""
        other = object.__new__(Plain)
        other.seats, other.long, other.queue = dict(self.seats), dict(self.long), list(self.queue)
        other.told, other.tokens, other.seated = dict(self.told), {}, set()
        return other

    @property
    def left(self) -> str:
        """How the async job came to have no owner; empty if it has one, or none runs."""
        return str(self.long["left"])

    @property
    def outlives(self) -> bool:
        """Whether the async job stays when its owner's session ends: its owner has confirmed it."""
        return bool(self.long["outlives"])

    @property
    def running(self) -> PlainTicket | None:
        """The async job's ticket: its owner's, or the last owner's."""
        return self.seats.get("async")

    @property
    def fresh(self) -> bool:
        """Whether nothing was said of the async job yet."""
        running = self.running
        return running is None or self.long == {**_FRESH, "mask": mask_of(running)}

    def tickets(self) -> Iterator[PlainTicket]:
        """Each ticket once."""
        yield from {ticket["id"]: ticket for ticket in self.seats.values()}.values()
        yield from self.queue

    def owned(self) -> Iterator[PlainTicket]:
        """Each ticket that is somebody's: all but that of an async job that was left."""
        nobodys = self.running if self.left else None
        yield from (ticket for ticket in self.tickets() if ticket is not nobodys)

    def ids(self) -> set[str]:
        """The ids of all who hold or wait."""
        return {ticket["id"] for ticket in self.tickets()}

    def may_start(self, ticket: PlainTicket) -> bool:
        """Whether the slots it needs are free and no async job, left or not, keeps it out."""
        job = ticket.get("job")
        if job is not None:
            if "sync" in self.seats:
                return False
            if "async" in self.seats and job not in ("async nested", *self.long["mask"]):
                return False
        return not (ticket.get("agent") and "agent" in self.seats)

    def may_step(self, ticket: PlainTicket) -> bool:
        """Whether it is a step of the async job that runs, by the owner of that."""
        running = self.running
        if running is None or self.left:
            return False
        names = (ticket["parent"], ticket["session"], ticket["kind"])
        return names == (running["id"], running["session"], running["kind"])

    def full(self, ticket: PlainTicket, max_queued: int) -> bool:
        """Whether ``max_queued`` keeps it out, or a line that is longer than any may be."""
        exempt = ticket.get("job") in ("async", "destroy")
        too_many = not exempt and 0 < max_queued < len(self.ids()) + 1
        return too_many or (len(self.queue) >= 10_000 and not self.may_start(ticket))

    def add(self, ticket: PlainTicket) -> None:
        """Let it in, or have it wait behind all others."""
        if self.may_start(ticket):
            self._seat(ticket)
        else:
            self.queue.append(ticket)

    def remove(self, ids: Collection[str]) -> None:
        """Take these out of slots and queue, and the steps that wait; lets nobody in yet."""
        for slot in [slot for slot, ticket in self.seats.items() if ticket["id"] in ids]:
            del self.seats[slot]
        self._drop(ids)
        if "async" not in self.seats:
            self.long = dict(_FRESH)

    def void(self, ids: Collection[str]) -> None:
        """As `remove`, their sessions having ended: an async job may stay, as an orphan."""
        stays = self.running
        if stays is not None and stays["id"] in ids and self.outlives and not self.left:
            self._drop([stays["id"]])
            self.long["left"] = "orphaned"
            ids = set(ids) - {stays["id"]}
        self.remove(ids)

    def force(self, ids: Collection[str]) -> None:
        """As `remove`, with the steps that are under way, too; who has waited is to be told."""
        fall = {t["id"] for t in self.tickets() if t["id"] in ids or t.get("parent", "") in ids}
        let_in = [ticket for ticket in self.seats.values() if ticket["id"] in self.seated]
        self.told |= {t["id"]: t["session"] for t in (*let_in, *self.queue) if t["id"] in fall}
        self.remove(fall)

    def detach(self) -> None:
        """The async job's owner gives it up."""
        running = self.running
        if running is not None:
            self._drop([running["id"]])
            self.long["left"] = "detached"

    def adopt(self, ticket: PlainTicket) -> None:
        """The async job is this one's now, as the last owner left it."""
        self.seats["async"] = ticket
        self.long = {**self.long, "left": "", "outlives": may_outlive(ticket)}

    def let_in(self) -> None:
        """The oldest that may start, again and again; then the async request of libvirt's quirk.

        The quirk: if a sync job was let in that the oldest async request would let in, and no async
        job runs, that request starts with it, if it shuts out none that is older.
        """
        before = self.seats.get("sync")
        while first := next((t for t in self.queue if self.may_start(t)), None):
            self._seat(first)
            self.queue.remove(first)
        sync = self.seats.get("sync")
        if sync is None or sync is before or "async" in self.seats:
            return
        later = next((t for t in self.queue if t.get("job") == "async"), None)
        if later is None or sync.get("job") not in mask_of(later):
            return
        older = self.queue[: self.queue.index(later)]
        if all(t.get("job") in (None, *mask_of(later)) for t in older):
            self._seat(later)
            self.queue.remove(later)

    def _drop(self, ids: Collection[str]) -> None:
        """Out of the queue, with their steps: those that wait, or were let in just now."""
        self.queue = [t for t in self.queue if t["id"] not in ids and t.get("parent") not in ids]
        step = self.seats.get("sync", {})
        if step.get("parent") in ids and step["id"] in self.seated:
            del self.seats["sync"]

    def _seat(self, ticket: PlainTicket) -> None:
        self.seated.add(ticket["id"])
        for slot in slots_of(ticket):
            self.seats[slot] = ticket
            if slot == "async":
                self.long = {**_FRESH, "mask": mask_of(ticket)}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Plain) and str(self) == str(other)

    __hash__ = None  # type: ignore[assignment]  # it changes

    def __str__(self) -> str:
        words = [f"{slot}={self.seats[slot]['id']}" for slot in sorted(self.seats)]
        if "async" in self.seats:
            words.append(f"mask={','.join(self.long['mask'])}")
            words += [f"{name}={self.long[name]}" for name in ("left", "phase") if self.long[name]]
            if self.long["abort"]:
                words.append(f"abort={self.long['abort'].get('reason')}")
        words += [f"tells {ticket}" for ticket in sorted(self.told)]
        queue = " ".join(ticket["id"] for ticket in self.queue)
        return f"[{' '.join(words)} | {queue}]"
