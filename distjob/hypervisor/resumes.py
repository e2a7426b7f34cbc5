"""The agent's decisions about the lock driver's calls, without I/O.

The store says which copy of a guest may run (distjob/placement/tokens.py). The agent adds what only
this host knows about its copy, and keeps that in a `Copy`. A decision is a generator. It yields a
`Copy` to have it saved, or a `Change` to have the placement changed, and returns the `Copy` to save
before libvirt gets its answer. An error of the store, or `WrongHost`, ends it with a refusal.

Three facts about libvirt shape the decisions:

- It keeps a state from the driver while a guest is paused, sends it to the target of a migration,
  and presents it at the next resume. It sends a paused guest's state without calling the driver,
  so every resume that presents a state has to ask the store.
- It attaches a disk with the same call as for a resume, but without a state. That call needs no
  store if the copy has the token and no migration can have carried it away.
- It also resumes without a state if its daemon was down when a migration paused the guest.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator
from functools import partial
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from distjob.placement import tokens
from distjob.placement.rules import Placement
from distjob.placement.tokens import Role


class Copy(msgspec.Struct, frozen=True):
    """The agent's state for one QEMU process."""

    vm: str
    name: str
    incoming: bool
    """Whether it was started to receive the guest's memory, by a migration or a restore."""
    token: str = ""
    """The id of the last token that it got, or of the first one that it has asked for."""
    has_run: bool = False
    """Whether the agent has ever allowed it to run."""
    migrating: bool = False
    """Whether another host may have its token: a migration has begun, or the store has said so."""
    unchecked: bool = False
    """Whether it was allowed to run during an outage, and the store does not know that yet."""

    @property
    def is_settled(self) -> bool:
        """Whether `settle` has nothing to do."""
        return not self.unchecked and (self.has_run or not self.token)


class Change(NamedTuple):
    """An atomic change of the guest's placement. The reply is whether the store has answered."""

    edit: Callable[[Placement], Placement | None]
    optional: bool = False
    """Whether an outage gets the reply False. Otherwise it ends the decision."""


class Context(NamedTuple):
    """The inputs of a decision, besides the copy and libvirt's state."""

    host: str
    wall: float
    nonce: str
    """Random letters and digits."""
    allow_without_store: bool = False


Decision: TypeAlias = Generator[Copy | Change, bool, Copy]


def resume(copy: Copy, presented: str, context: Context) -> Decision:
    """Decide whether the CPUs of ``copy`` may run. ``presented`` is libvirt's state, or empty."""
    if copy.has_run and not presented and not copy.migrating:
        return copy
    role = Role.RECEIVED if copy.incoming and not copy.has_run else Role.PAUSED
    # A restore presents the state of this host's earlier process, or none.
    is_foreign = bool(presented) and not presented.startswith(_prefix(context.host))
    in_migration = copy.migrating or (role is Role.RECEIVED and is_foreign)
    optional = context.allow_without_store and not in_migration
    return (yield from _take(copy, role, presented, context, optional=optional))


def migrate(copy: Copy, context: Context) -> Decision:
    """Get the token that libvirt carries to the target of a migration, while the guest runs.

    The token is always new. The copy may have none yet, and the target of an earlier attempt may
    still have the old one.
    """
    return replace((yield from _take(copy, Role.RUNNING, "", context)), migrating=True)


def refused(copy: Copy) -> Copy:
    """Return the copy to save after `WrongHost`. It must not run unchecked in a later outage."""
    return replace(copy, migrating=True, unchecked=False)


def state_of(copy: Copy, host: str) -> str:
    """Return the state for libvirt to keep. It is never empty, and needs no store."""
    return copy.token if copy.has_run else _prefix(host)


def settle(copy: Copy, context: Context, *, alive: bool) -> Decision:
    """Bring the store up to date after a decision that it has not answered.

    A refused copy may have got the token, which would keep the other copy from running. A copy that
    runs unchecked lacks the token, so that the other copy could run too.
    """
    if not copy.has_run:
        yield Change(partial(tokens.give_back, token_id=copy.token))
        return replace(copy, token="")
    if copy.unchecked and alive:
        return (yield from _take(copy, Role.RUNNING, "", context))
    return replace(copy, unchecked=False)


def _take(
    copy: Copy, role: Role, presented: str, context: Context, *, optional: bool = False
) -> Decision:
    new_id = _prefix(context.host) + context.nonce
    if not copy.has_run:  # `settle` needs the id, even if the agent is killed during the change
        new_id = copy.token or new_id
        yield replace(copy, token=new_id)
    edit = partial(
        tokens.take,
        host=context.host,
        name=copy.name,
        wall=context.wall,
        role=role,
        presented=presented,
        new_id=new_id,
    )
    answered = yield Change(edit, optional)
    return replace(copy, token=new_id, has_run=True, migrating=False, unchecked=not answered)


def _prefix(host: str) -> str:
    """Return the start of every state from ``host``. libvirt puts states into XML unescaped."""
    return hashlib.sha256(host.encode()).hexdigest()[:12] + "-"
