"""Deprecated: use distjob.backend.connection."""

from distjob.backend._renamed import old_names

__getattr__ = old_names(__name__)
