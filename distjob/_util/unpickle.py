"""Load pickled errors of `distjob.libvirt`, also in a process that does not have libvirt."""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Any


def libvirt_error(plain: type[Exception], args: tuple[Any, ...], fields: dict[str, Any]) -> Any:
    """Return an error of the class ``plain``, which is a ``libvirtError`` too if that exists."""
    error = plain.__new__(plain)
    error.args = args
    vars(error).update(fields)
    with suppress(ImportError):
        import_module("distjob.libvirt._calls.errors").convert(error)
    return error
