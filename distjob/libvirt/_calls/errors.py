"""Make distjob's errors from a libvirt call ``libvirtError``s too, for existing handlers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import libvirt

from distjob._util.unpickle import libvirt_error
from distjob.errors import DistjobError, JobCancelled, JobEvicted, JobTimeout


@contextmanager
def as_libvirt_errors() -> Iterator[None]:
    """Make a DistjobError that leaves the context a ``libvirtError`` too."""
    try:
        yield
    except DistjobError as error:
        convert(error)
        raise


def convert(error: DistjobError, code: int = libvirt.VIR_ERR_OPERATION_FAILED) -> DistjobError:
    """Give ``error`` a class that also derives from ``libvirtError``, and return it.

    The object stays the same, and so keeps its attributes, notes, cause and traceback.
    It gets ``code`` unless libvirt has a job error of its kind.
    """
    if not isinstance(error, libvirt.libvirtError):
        plain: type = type(error)
        error.__class__ = _combined(plain)
        vars(error)["err"] = _raw_error(error, code)
    return error


def note_killed(error: DistjobError) -> None:
    """Say in the text of an error of ``destroy`` that the guest is dead: programs show no notes."""
    error.add_note("the domain was already killed, but the destroy job failed")
    error.args = (f"{error}. The guest has been killed nevertheless", *error.args[1:])


@cache
def _combined(plain: type[DistjobError]) -> type[DistjobError]:
    def reduce(error: DistjobError) -> tuple[object, ...]:
        # Unlike ``error.args``, these arguments lack the details, which are in the attributes.
        args = BaseException.__reduce__(error)[1]
        return libvirt_error, (plain, args, vars(error))

    names = {name: getattr(plain, name) for name in ("__module__", "__qualname__", "__doc__")}
    return type(plain.__name__, (plain, libvirt.libvirtError), names | {"__reduce__": reduce})


def _raw_error(error: DistjobError, code: int) -> tuple[object, ...]:
    """Return the fields of a ``virError``. The codes are those of libvirt's own job errors."""
    # Never VIR_ERR_OPERATION_INVALID, which programs take for "the guest is already in that state".
    if isinstance(error, JobTimeout):
        code = libvirt.VIR_ERR_OPERATION_TIMEOUT
    elif isinstance(error, JobCancelled | JobEvicted):
        code = libvirt.VIR_ERR_OPERATION_ABORTED
    text = str(error)
    return (code, libvirt.VIR_FROM_DOMAIN, text, libvirt.VIR_ERR_ERROR, "%s", text, None, -1, -1)
