"""Entry point for ``python -m distjob``, which is the same as the ``distjob`` command."""

from distjob.cli import main

main()
