"""Deprecated: use distjob.aio.connect with an EtcdRecipe."""

from distjob._compat.modules import forward

__getattr__ = forward(
    __name__, "distjob._compat.etcd", "use distjob.aio.connect with an EtcdRecipe"
)
