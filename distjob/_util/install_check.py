"""Detects an installation that is mixed up with the unrelated PyPI project named ``distjob``.

This project is distributed as ``distjob-vm``. Installing both puts their files into one ``distjob``
folder. The later ``__init__.py`` overwrites the earlier one, and uninstalling either project
removes it. The check runs on every import of distjob, so it looks for just one file of the other
project and imports only modules that are already loaded.
"""

from __future__ import annotations

import os
import sys

_OTHER_PROJECT_FILE = "distjob_core.py"
_REINSTALL = "pip install --force-reinstall --no-deps ."


def warn_if_damaged() -> None:
    """Issue a RuntimeWarning if the other project has added or removed files of this package."""
    # Importing pathlib costs more than the check.
    folder = os.path.dirname(os.path.dirname(__file__))  # noqa: PTH120
    if os.path.exists(os.path.join(folder, _OTHER_PROJECT_FILE)):  # noqa: PTH110, PTH118
        _warn(
            f"{folder} also holds the files of another project, named distjob on PyPI, and one"
            " project has overwritten the other's __init__.py."
            f" To repair it, run in your clone of distjob: pip uninstall distjob; {_REINSTALL}"
        )
    elif getattr(sys.modules.get("distjob"), "__file__", None) is None:
        _warn(
            f"{folder} has no __init__.py: uninstalling another project named distjob removed it."
            f" To repair it, run in your clone of distjob: {_REINSTALL}"
        )


def _warn(message: str) -> None:
    import warnings

    warnings.warn(message, RuntimeWarning, stacklevel=3)
