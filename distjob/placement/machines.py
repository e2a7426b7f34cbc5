"""Which claims belong to a machine, as pure functions.

Claims and tokens name a host, but two machines can have one name, and a machine can get a new name.
So a claim also has the machine's *fingerprint*, such as ``board:1f…,nic:0a…,nic:77…,os:c3…``.
Two fingerprints belong to different machines if both have a kind of part, and share no part of that
kind. A missing part proves nothing: only root can read the board's UUID, a network card can be
passed to a guest, and a stored claim can lack its fingerprint.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from shlex import quote
from typing import NamedTuple

from msgspec.structs import replace

from distjob.errors import BadRequest
from distjob.placement.rules import Claim, Placement, Token, parse_id, rival


def differ(one: str, other: str) -> bool:
    """Return whether two fingerprints are known to belong to different machines."""

    def kinds(parts: set[str]) -> set[str]:
        return {part.partition(":")[0] for part in parts if part}

    first, second = set(one.split(",")), set(other.split(","))
    return kinds(first) & kinds(second) != kinds(first & second)


def short_id(machine: str) -> str:
    """Return the word by which messages and commands refer to a fingerprint."""
    return hashlib.sha256(machine.encode()).hexdigest()[:8] if machine else "unknown"


class Identity(NamedTuple):
    """The machine for which a process acts."""

    name: str
    """Its name in new claims."""
    machine: str = ""
    """Its fingerprint. It is empty for a remote host."""
    former: frozenset[str] = frozenset()
    """The other names under which it may have claims."""
    is_name_inherited: bool = False
    """Whether another machine had the name first, and so owns the claims without a fingerprint."""

    def foreign_claim(self, placement: Placement) -> Claim | None:
        """Return the claim under this name if it belongs to another machine."""
        if (claim := placement.claim_of(self.name)) is None:
            return None
        is_foreign = (
            differ(claim.machine, self.machine) if claim.machine else self.is_name_inherited
        )
        return claim if is_foreign else None

    def renamed(self, placement: Placement, daemon: str | None = None) -> Placement:
        """Return the placement with this machine's claim and token under its current name."""
        for claim in placement.claims:
            if claim.host in self.former and not rival(placement, claim.host, daemon):
                current = placement.claim_of(self.name) or claim
                if self._has_made(claim) and self._has_made(current):
                    placement = _rename(placement, claim.host, self.name)
        return placement

    def apply(
        self,
        edit: Callable[[Placement], Placement | None],
        old: Placement,
        daemon: str | None = None,
    ) -> Placement | None:
        """Apply ``edit`` and add the fingerprint. Return None if there is a `foreign_claim`."""
        if self.foreign_claim(old) or (new := edit(self.renamed(old, daemon))) is None:
            return None
        claims = (
            replace(claim, machine=claim.machine or self.machine)
            if claim.host == self.name
            else claim
            for claim in new.claims
        )
        return replace(new, claims=tuple(claims))

    def _has_made(self, claim: Claim) -> bool:
        return bool(claim.machine) and not differ(claim.machine, self.machine)


def _rename(old: Placement, former: str, name: str) -> Placement:
    def current(host: str) -> str:
        return name if host == former else host

    claims = {current(one.host): replace(one, host=current(one.host)) for one in old.claims}
    if token := old.token:
        is_source = parse_id(token).source == former
        token_id = token.id.removesuffix(former) + name if is_source else token.id
        token = Token(current(token.host), token_id, tuple(map(current, token.outdated)))
    return replace(old, claims=tuple(claims.values()), token=token)


def by_machine(placements: Iterable[Placement], host: str) -> dict[str, list[Placement]]:
    """Group the claims of ``host``. Each key is one of its machine's fingerprints, or empty."""
    groups: dict[str, list[Placement]] = {}
    for placement in placements:
        if claim := placement.claim_of(host):
            same = (key for key in groups if key and not differ(key, claim.machine))
            groups.setdefault(claim.machine and next(same, claim.machine), []).append(placement)
    return groups


def check_one_machine(placements: Iterable[Placement], host: str) -> None:
    """Raise BadRequest if several machines have claims under the name ``host``."""
    groups = by_machine(placements, host)
    found = [f"{short_id(key)} with guest {ones[0].name!r}" for key, ones in groups.items() if key]
    if len(found) > 1:
        raise BadRequest(
            f"several machines are named {host!r}: {', '.join(found)}. Rename all but one. For one"
            f" that is powered off, run: {_release_command(host, 'ID')}"
        )


def explain_foreign(claim: Claim, guest: str) -> str:
    """Say that another machine with this host's name has ``claim``, and what to do."""
    return (
        f"another machine named {claim.host!r} claims guest {guest!r}. If both machines are in use,"
        " change the host name or DISTJOB_HOST of one. If this one was reinstalled or replaces the"
        f" other, run: {_release_command(claim.host, short_id(claim.machine))}"
    )


def _release_command(host: str, machine: str) -> str:
    return f"distjob placement release --host {quote(host)} --machine {machine} --all --powered-off"
