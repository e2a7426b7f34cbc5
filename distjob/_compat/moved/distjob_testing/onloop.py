"""Deprecated: use `distjob.testing.sync_adapter`."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob.testing.sync_adapter")
