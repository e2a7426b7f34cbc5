"""Deprecated: use distjob.aio.connect(source, client=...)."""

from distjob._compat.modules import forward

__getattr__ = forward(
    __name__, "distjob._compat.etcd", "use distjob.aio.connect(source, client=...)"
)
