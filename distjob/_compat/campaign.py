"""``distjob.testing.campaign.ground`` of 0.3.0."""

from __future__ import annotations

from collections.abc import Hashable

from distjob.testing.campaign.target import DELAY, Injection, Strike, Target, network

__all__ = ["DELAY", "Blow", "Ground", "Strike", "network"]

Blow = Injection


class Ground(Target):
    """A `Target` whose subclasses override `reign` instead of `term`."""

    def reign(self) -> Hashable:
        return None

    def term(self) -> Hashable:
        return self.reign()
