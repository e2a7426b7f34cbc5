"""The fixtures of tests that run operations step by step: a store and three clients."""

from support.stepping import a, b, c, store

__all__ = ["a", "b", "c", "store"]
