"""The lock driver's rules keep one copy running in a simulation, which detects planted faults."""

from __future__ import annotations

import inspect

import pytest

from distjob.hypervisor import resumes
from distjob.placement import rules, tokens
from support.resume_simulation import Violation, World

TWO, OUTDATED, STUCK = "two copies run", "an outdated copy runs", "cannot be resumed"
FAULTS = {
    "an outdated copy is accepted": (tokens.take, "allowed = False", "allowed = True", TWO),
    "a boot may present a token": (resumes.resume, "copy.incoming and ", "", TWO),
    "a boot needs no token": (tokens.take, "not others or role is not Role.PAUSED", "True", TWO),
    "a migration is forgotten": (resumes.migrate, "migrating=True", "migrating=False", TWO),
    "a paused guest keeps its token": (resumes.resume, "not presented and ", "", TWO),
    "a resume outdates no copy": (tokens.take, "new_id, others)", "new_id)", OUTDATED),
    "the token ends with its process": (rules._token_after_exit, " and not outdated", "", OUTDATED),
    "a migration renews an outdated copy": (rules.start, "token and token.outdated", "0", OUTDATED),
    "a refused copy keeps the token": (tokens.give_back, "old.token is None or", "1 or", STUCK),
    "any token is given back": (tokens.give_back, " or old.token.id != token_id", "", OUTDATED),
    "a resume cannot be repeated": (tokens.take, "old.token.host == host or ", "", STUCK),
}  # fmt: skip


@pytest.mark.parametrize(
    "seeds",
    [range(100), pytest.param(range(100, 1500), marks=pytest.mark.third_tier)],
    ids=["few", "many"],
)
def test_only_the_current_copy_runs_and_it_can_be_resumed(seeds) -> None:
    resumed = 0
    for seed in seeds:
        try:
            (world := World(seed)).run()
        except Violation as error:
            pytest.fail(f"seed {seed}: {error}")
        resumed += world.resumed
    assert resumed > 3 * len(seeds)


def violations(seeds: range):
    for seed in seeds:
        try:
            World(seed).run()
        except Violation as error:
            yield str(error)


@pytest.mark.third_tier
@pytest.mark.parametrize("fault", FAULTS)
def test_the_simulation_detects_a_planted_fault(fault: str, monkeypatch) -> None:
    function, old, new, expected = FAULTS[fault]
    source, module = inspect.getsource(function), inspect.getmodule(function)
    assert source.count(old) == 1, "the code has changed; plant the fault again"
    monkeypatch.setattr(module, function.__name__, function)  # restores it after the test
    exec("from __future__ import annotations\n" + source.replace(old, new), vars(module))
    assert any(expected in each for each in violations(range(20_000)))
