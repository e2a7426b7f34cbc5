"""Deprecated: implement distjob.backend.connection.StoreConnection."""

from distjob._compat.modules import forward

__getattr__ = forward(
    __name__, "distjob._compat.offloop", "implement distjob.backend.connection.StoreConnection"
)
