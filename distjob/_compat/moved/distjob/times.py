"""Deprecated: use `distjob.history.times`."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob.history.times")
