"""Deprecated: use distjob.backend.runtime."""

from distjob._compat.toolkit import old_module

__getattr__ = old_module(__name__)
