"""Deprecated: use distjob.aio.connect with a ZookeeperRecipe."""

from distjob._compat.modules import forward

__getattr__ = forward(
    __name__, "distjob._compat.zookeeper", "use distjob.aio.connect with a ZookeeperRecipe"
)
