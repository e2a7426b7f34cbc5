"""Deprecated: use distjob.connect with a RedisRecipe."""

from distjob._compat.modules import forward

__getattr__ = forward(__name__, "distjob._compat.redis", "use distjob.connect with a RedisRecipe")
