"""Deprecated: use distjob.backend.lifecycle."""

from distjob.backend._renamed import old_names

__getattr__ = old_names(__name__)
