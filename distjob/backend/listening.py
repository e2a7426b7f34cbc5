"""Deprecated: use distjob.backend.subscriptions."""

from distjob._compat.toolkit import forward_renamed

__getattr__ = forward_renamed(__name__)
