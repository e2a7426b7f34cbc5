"""Deprecated: use distjob.backend.wrappers."""

from distjob.backend._renamed import old_names

__getattr__ = old_names(__name__)
