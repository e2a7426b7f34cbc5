"""Load ``_distjob_exec`` in a Python that does not have ``distjob-exec.pth``; see that module."""

# ruff: noqa: PTH119, PTH120

import os
import sys

_FOLDER = os.path.dirname(__file__)
_LAUNCHER = "opentelemetry-instrument"
"""This launcher gives its command another ``sitecustomize``, which does not run this one."""


def _run_hidden_sitecustomize() -> None:
    """Run the ``sitecustomize`` that Python would have run without this folder."""
    from importlib.machinery import PathFinder

    entries = [os.path.normpath(entry) for entry in sys.path]
    start = entries.index(_FOLDER) if _FOLDER in entries else 0
    spec = PathFinder.find_spec(__name__, [entry for entry in entries[start:] if entry != _FOLDER])
    if spec is not None and spec.loader is not None:
        from importlib.util import module_from_spec

        sys.modules[__name__] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


if "_distjob_exec" not in sys.modules:
    __import__("_distjob_exec")
    if os.path.basename(getattr(sys, "argv", [""])[0]) == _LAUNCHER:
        sys.stderr.write(
            f"distjob: warning: {_LAUNCHER} hides distjob from {sys.executable}, so its calls take"
            f' no job; put {_LAUNCHER} before "distjob libvirt exec"\n'
        )
_run_hidden_sitecustomize()
