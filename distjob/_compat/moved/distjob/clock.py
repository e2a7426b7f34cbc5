"""The former name of `distjob._util.clock`, which third-party backends may use."""

import sys

from distjob._util import clock

sys.modules[__name__] = clock
