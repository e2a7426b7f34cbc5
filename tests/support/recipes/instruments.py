"""Add points and a time limit to a Python example. This runs in the example's process."""

import functools
from contextlib import contextmanager
from pathlib import Path

import points


def limit_time(seconds, owner, *methods):
    """Pass ``hold=seconds`` to these methods, which begin or adopt a job."""
    for name in methods:
        setattr(owner, name, functools.partialmethod(getattr(owner, name), hold=seconds))


def step(name):
    """Do one step on a stub of a VM, which is a list of the steps that were done."""
    with points.around(name), Path("steps.log").open("a") as log:
        log.write(f"{name}\n")


def report_libvirt_calls(*methods):
    """Report points around these methods of a domain. A failed one looks like a lost reply."""
    import libvirt  # the other examples run without it

    def reporting(original):
        @functools.wraps(original)
        def call(*args, **kwargs):
            try:
                with points.around(original.__name__):
                    return original(*args, **kwargs)
            except ConnectionError as cause:
                error = libvirt.libvirtError(str(cause))
                code = libvirt.VIR_ERR_SYSTEM_ERROR, libvirt.VIR_FROM_RPC
                error.err = (*code, str(cause), libvirt.VIR_ERR_ERROR, None, None, None, -1, -1)
                raise error from cause

        return call

    for name in methods:
        setattr(libvirt.virDomain, name, reporting(getattr(libvirt.virDomain, name)))


class _FileWithPoints:
    def __init__(self, file):
        self._file = file

    def __getattr__(self, name):
        return getattr(self._file, name)

    def write(self, data):
        half = len(data) // 2
        with points.around("write"):
            self._file.write(data[:half])
            self._file.flush()
            points.point("during write")
            self._file.write(data[half:])
        return len(data)


def report_writes(folder):
    """Report points before, during and after each write to a file in ``folder``."""
    original = Path.open

    @contextmanager
    def open_with_points(path, *args, **kwargs):
        with original(path, *args, **kwargs) as file:
            yield _FileWithPoints(file)

    def open_file(path, *args, **kwargs):
        is_watched = path.parent == Path(folder)
        return (open_with_points if is_watched else original)(path, *args, **kwargs)

    Path.open = open_file
