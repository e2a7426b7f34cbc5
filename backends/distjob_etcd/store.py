"""Deprecated: use distjob.connect with an EtcdRecipe."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob._compat.etcd", "use distjob.connect with an EtcdRecipe")
