"""Deprecated: use `distjob.hooks.metrics`."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob.hooks.metrics")
