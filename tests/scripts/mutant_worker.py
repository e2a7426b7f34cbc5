"""Run a worker of `LimitsCampaign` with a deliberate bug: ``mutant_worker.py MUTANT CONFIG``."""

import sys
from pathlib import Path

import pytest

from distjob.testing.campaign import limits_worker, worker

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[1]))
    from support.mutants import resources
    from support.mutants.mutation import Mutation

    getattr(resources, sys.argv.pop(1))(Mutation(pytest.MonkeyPatch()))
    worker.main(limits_worker.run_threads)
