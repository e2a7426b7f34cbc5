"""The rows for the handlers of workers."""

RECIPES = []
NO_RECIPES = []
