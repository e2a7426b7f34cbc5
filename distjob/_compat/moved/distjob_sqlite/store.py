"""Deprecated: use distjob.connect."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob._compat.handover", "use distjob.connect")
