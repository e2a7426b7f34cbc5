"""The rows for Python programs that hold a job themselves."""

RECIPES = []
NO_RECIPES = []
