"""The former name of `distjob._util.deadline`, which third-party backends may use."""

import sys

from distjob._util import deadline

sys.modules[__name__] = deadline
