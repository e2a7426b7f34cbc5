"""Deprecated: use `distjob.testing.sim.world`."""

from distjob._compat.modules import forward, run_module

__getattr__ = forward(__name__, "distjob.testing.sim.world")
if __name__ == "__main__":
    run_module("distjob.testing.world", "distjob.testing.sim.world")
