"""Interrupt each recipe at each of its points. support/recipes describes the method."""

from __future__ import annotations

import itertools

import pytest

from support.recipes.examples import examples, find
from support.recipes.recipe import run_interrupted, run_undisturbed
from support.recipes.scene import new_scene
from support.recipes.table import NO_RECIPES, RECIPES

IN_THE_GATE = {("KubeVirt", "failure"), ("clean-up.sh", "SIGKILL")}


def cases():
    for row in RECIPES:
        for how in row.interruptions:
            marks = [] if (row.name, how) in IN_THE_GATE else [pytest.mark.third_tier]
            yield pytest.param(row, how, id=f"{row.name}-{how}".replace(" ", "_"), marks=marks)


def test_each_example_that_uses_a_job_is_in_the_table():
    listed = {find(*source) for row in RECIPES for source in row.sources}
    listed |= {find(each.page, each.words) for each in NO_RECIPES}

    missing = [f"{each.page}:\n{each.text[:300]}" for each in examples() if each not in listed]

    assert not missing, "add these to tests/support/recipes:\n\n" + "\n\n".join(missing)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("row", "how"), list(cases()))
def test_interrupted_recipe_leaves_its_vm_whole_or_locked(row, how, tmp_path, request):
    folders, failures = (tmp_path / str(number) for number in itertools.count()), []

    def attempt(run, *arguments):
        with new_scene(next(folders), request) as scene:
            try:
                run(row(scene), *arguments)
            except AssertionError as error:
                case = ", ".join(arguments) or "undisturbed"
                failures.append(f"{case}: {error}")
                print(f"-- {case}, on {row.platform}\n{scene.transcript()}")
            return scene.points

    points = attempt(run_undisturbed)
    assert len(points) > 1 or failures, "the recipe has reported no steps"
    for point in row.points_for(how, points):
        attempt(run_interrupted, how, point)

    assert not failures, "\n".join(failures)
