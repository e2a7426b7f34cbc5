"""Deprecated: use distjob.connect(source, client=...)."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob._compat.redis", "use distjob.connect(source, client=...)")
