"""The rows for shell commands and scripts."""

RECIPES = []
NO_RECIPES = []
