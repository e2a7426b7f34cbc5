"""All rows, and all examples that need none."""

from support.recipes import handlers, programs, scripts

RECIPES = [*scripts.RECIPES, *programs.RECIPES, *handlers.RECIPES]
NO_RECIPES = [*scripts.NO_RECIPES, *programs.NO_RECIPES, *handlers.NO_RECIPES]
