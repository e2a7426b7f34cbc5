"""``python -m distjob.testing.bench`` of 0.1.0, forwarded to ``distjob bench``."""

from __future__ import annotations

import argparse
import runpy
import sys

from distjob._compat import warn_deprecated

MEASURES = ("pair", "contention", "held", "rate")
"""The measures that correspond to those of 0.1.0."""


def main() -> None:
    """Translate the command line, and run ``distjob bench``."""
    parser = argparse.ArgumentParser(prog="python -m distjob.testing.bench")
    parser.add_argument("--config", required=True, metavar="FILE")
    parser.add_argument("--quick", action="store_true", help="only check that it works")
    parser.add_argument("--namespace", help="ignored: the benchmark creates its own namespace")
    options = parser.parse_args()
    warn_deprecated(parser.prog, f"use distjob bench {' '.join(MEASURES)}")
    quick = ["--quick"] if options.quick else []
    sys.argv[1:] = ["bench", *MEASURES, "--config", options.config, *quick]
    runpy.run_module("distjob", run_name="__main__", alter_sys=True)
