"""Which copy of a guest may run: the rules for the token of a placement, as pure functions.

A *copy* is one QEMU process of the guest. Before its CPUs run, the host replaces the token by
compare-and-set. The token then names that host, and every other copy is *outdated*.

A migration makes two equal copies. The source may replace the token because the token names its
host. The target may replace it because libvirt has brought it the token's id. The first of the two
to do so takes that right from the other. A pause changes nothing, and a token never expires.

A guest has no token before its first resume, and may have none after a host without the driver had
it. Only the target of a migration may then run beside another claim. rules.py removes the token
when it is no longer needed, at the latest with the last claim.
"""

from __future__ import annotations

from enum import Enum
from shlex import quote

import msgspec

from distjob.errors import WrongHost
from distjob.placement import rules
from distjob.placement.rules import Placement, Token


class Role(Enum):
    """A host's knowledge of the copy for which it takes the token."""

    RUNNING = "its CPUs already run"
    RECEIVED = "it was started to receive the guest's memory, and has not run yet"
    PAUSED = "any other copy"


def take(
    old: Placement, host: str, name: str, wall: float, *, role: Role, presented: str, new_id: str
) -> Placement:
    """Give the token to the copy on ``host``, and add its claim if that is missing.

    This is safe to repeat after an unknown outcome, because the token then names ``host``.

    Args:
        old: The stored placement.
        host: The host of the copy.
        name: The guest's name in libvirt.
        wall: The host's current time in seconds since the epoch.
        role: What the host knows about the copy.
        presented: The id that libvirt has kept for the guest. libvirt also keeps it when a process
            ends, so it counts only for `Role.RECEIVED`.
        new_id: The id of the new token. No other host may know it.

    Raises:
        WrongHost: The copy must not run.
    """
    others = tuple(claim.host for claim in old.others(host))
    if old.token is None:
        allowed = not others or role is not Role.PAUSED
    elif host in old.token.outdated:
        allowed = False
    else:
        allowed = old.token.host == host or (role is Role.RECEIVED and presented == old.token.id)
    if not allowed:
        raise WrongHost(_explain(old, host, name), vm=old.vm, hosts=others)
    claimed = rules.confirm(old, host, name, wall)
    return msgspec.structs.replace(claimed, token=Token(host, new_id, others))


def give_back(old: Placement, token_id: str) -> Placement | None:
    """Remove the token ``token_id``, whose copy has never run. Return None if it is not stored.

    The source of a failed migration can then run again, as soon as the target has no claim.
    """
    if old.token is None or old.token.id != token_id:
        return None
    return msgspec.structs.replace(old, token=None)


def _explain(old: Placement, host: str, name: str) -> str:
    other = old.token.host if old.token else old.others(host)[0].host
    release = f"distjob placement release {quote(old.vm)} --host {quote(other)} --powered-off"
    if host in old.outdated:
        return (
            f"this copy of guest {name!r} is outdated, because host {other!r} has resumed the guest"
            f" since. Destroy this copy. To run it after that host has died, run: {release}"
        )
    return (
        f"guest {name!r} is also on host {other!r}. Destroy one copy. If it is not there, run"
        f" distjob libvirt sync on that host. If that host is powered off, run: {release}"
    )
