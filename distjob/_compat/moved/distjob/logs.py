"""Deprecated: use `distjob.hooks.logs`."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob.hooks.logs")
