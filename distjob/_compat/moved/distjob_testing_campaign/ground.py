"""Deprecated: use `distjob.testing.campaign.target`."""

from distjob._compat.modules import forward

__getattr__ = forward(
    __name__,
    "distjob._compat.campaign",
    "use distjob.testing.campaign.target, with Target, Target.term and Injection",
)
