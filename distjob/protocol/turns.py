"""The operations of one client take turns at a VM, so that they don't collide there.

Nothing but speed rests on it. An operation that a signal's handler has broken off may not come to
give up its turn: that is garbage then, and nobody's.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import ref

from distjob.protocol.effects import Signal


class NoTurn(Exception):
    """Others of this client were first, for as long as this operation had."""


class Turn:
    """An operation's turn to change a VM; held by that operation alone."""

    __slots__ = ("__weakref__",)


class Turns:
    """Whose turn it is, by VM, and whose after that."""

    def __init__(self, signal: Callable[[], Signal]) -> None:
        self._new_signal = signal
        self._taken: dict[str, tuple[ref[Turn], list[tuple[ref[Turn], Signal]]]] = {}

    def __contains__(self, vm: str) -> bool:
        return vm in self._taken

    def taken(self) -> list[str]:
        """The VMs whose turn somebody has."""
        return [vm for vm, (holder, _) in self._taken.items() if holder() is not None]

    def take(self, vm: str, mine: Turn) -> Signal | None:
        """None: change ``vm`` now; else wait for this signal first. `leave` must follow."""
        if vm in self._taken and self._taken[vm][0]() is None:
            self._pass_on(vm)
        if vm not in self._taken:
            self._taken[vm] = ref(mine), []
            return None
        signal = self._new_signal()
        self._taken[vm][1].append((ref(mine), signal))
        return signal

    def has(self, vm: str, mine: Turn) -> bool:
        """Whether it is this one's turn."""
        return vm in self._taken and self._taken[vm][0]() is mine

    def leave(self, vm: str, mine: Turn) -> None:
        """Give up the turn, or the place among those who wait for it."""
        if vm not in self._taken:
            return
        holder, after = self._taken[vm]
        if holder() is mine or holder() is None:
            self._pass_on(vm)
        else:
            self._taken[vm] = holder, [one for one in after if one[0]() is not mine]

    def _pass_on(self, vm: str) -> None:
        """Let the next one have it. If this is broken off, the next call goes on with it."""
        holder, after = self._taken[vm]
        while after:
            first, signal = after[0]
            if first is not holder and first() is not None:
                signal.set()
                self._taken[vm] = first, after
                return
            del after[0]
        del self._taken[vm]
