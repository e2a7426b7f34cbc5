"""The statements of a generated handler. Each runs against a worker or against the oracle."""

from __future__ import annotations

import itertools
from dataclasses import dataclass

from distjob import JobFailed

WORK = {"succeeds": 10, "fails": 2, "is down": 2, "is down once": 2, "polls": 2, "delegates": 1}
CLEANUP = {"succeeds": 10, "fails": 1, "is down": 1, "is down once": 2, "delegates": 3}
WITH_EFFECT = {"succeeds": 10, "is down": 2, "is down once": 2}
"""The work whose effect a handler can find. A reply can be lost, but `JobFailed` is a refusal."""
CALLERS = {"handler": 8, "shield": 1, "task": 1}


async def run_block(statements, runtime):
    """Run the statements, and return True if one of them has returned from the handler."""
    for statement in statements:
        if await statement.run(runtime):
            return True
    return False


@dataclass
class Step:
    name: str
    behaviour: str
    is_cleanup: bool = False
    caller: str = "handler"
    is_marked: bool = False

    async def run(self, runtime):
        await runtime.step(self)


@dataclass
class EarlyReturn:
    """Stands for ``if the guest is off: return``, before the step that stops the guest."""

    step: Step

    async def run(self, runtime):
        return runtime.finds_effect_of(self.step, is_lasting=True) or await self.step.run(runtime)


@dataclass
class Skip:
    """Stands for ``if the guest is on: stop it``. The next step starts the guest again."""

    step: Step

    async def run(self, runtime):
        if not runtime.finds_effect_of(self.step, is_lasting=False):
            await self.step.run(runtime)


@dataclass
class AbortCheck:
    waits: bool

    async def run(self, runtime):
        if await runtime.is_aborted(self.waits):
            raise JobFailed("cancelled")


@dataclass
class Finally:
    body: list
    cleanups: list

    async def run(self, runtime):
        try:
            return await run_block(self.body, runtime)
        finally:
            await run_block(self.cleanups, runtime)


@dataclass
class Rollback:
    body: list
    cleanups: list

    async def run(self, runtime):
        try:
            return await run_block(self.body, runtime)
        except Exception:
            await run_block(self.cleanups, runtime)
            raise


@dataclass
class Fallback:
    body: list
    caught: type
    fallback: Step

    async def run(self, runtime):
        try:
            return await run_block(self.body, runtime)
        except self.caught:
            return await self.fallback.run(runtime)


@dataclass
class Timeout:
    body: list

    async def run(self, runtime):
        try:
            async with runtime.timeout():
                await run_block(self.body, runtime)
        except TimeoutError:
            raise JobFailed("too slow") from None


class Generator:
    """Makes one handler for the ``api``."""

    def __init__(self, rng, api):
        self._rng, self._api, self._numbers = rng, api, itertools.count(1)

    def _pick(self, weights):
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _step(self, behaviour, *, is_cleanup=False, caller="handler", is_marked=False):
        name = f"{'cleanup' if is_cleanup else 'work'} {next(self._numbers)}"
        return Step(name, behaviour, is_cleanup, caller, is_marked)

    def _cleanups(self, *, is_marked):
        caller = self._pick(CALLERS | {"task": 0})  # another task does not see the error
        weights = CLEANUP if is_marked else CLEANUP | {"delegates": 0}  # an abort would stop them
        behaviours = [self._pick(weights) for _ in range(self._rng.randint(1, 2))]
        options = {"is_cleanup": True, "caller": caller, "is_marked": is_marked}
        return [self._step(each, **options) for each in behaviours]

    def block(self, depth=0):
        return [self._statement(depth) for _ in range(self._rng.randint(1, 2) + (depth == 0))]

    def _statement(self, depth):
        kinds = {Step: 5, EarlyReturn: 1, Skip: 1, AbortCheck: 3, Timeout: self._api == "asyncio"}
        if depth < 2:
            kinds |= {Finally: 3, Rollback: 3, Fallback: 2}
        kind = self._pick(kinds)
        if kind is Step:
            return self._step(self._pick(WORK), caller=self._pick(CALLERS))
        if kind in (EarlyReturn, Skip):
            return kind(self._step(self._pick(WITH_EFFECT)))
        if kind is AbortCheck:
            return AbortCheck(waits=self._rng.random() < 0.5)
        if kind is Timeout:
            return Timeout([self._step(self._pick(WORK)), self._step("hangs")])
        body = self.block(depth + 1)
        if kind is Fallback:
            behaviour, caught = self._rng.choice([("fails", JobFailed), ("is down", OSError)])
            return Fallback([*body, self._step(behaviour)], caught, self._step("succeeds"))
        # Without an error, only its mark tells a step in `finally` from work.
        return kind(body, self._cleanups(is_marked=kind is Finally or self._rng.random() < 0.5))
