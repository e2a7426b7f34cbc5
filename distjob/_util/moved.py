"""Lets a package import its former modules from ``distjob/_compat/moved``."""

import os


def moved_modules(package: str) -> str:
    """Return the folder with the former modules of ``package``, to be added to its ``__path__``."""
    root = os.path.dirname(os.path.dirname(__file__))  # noqa: PTH120  pathlib is slow to import
    return f"{root}/_compat/moved/{package.replace('.', '_')}"
