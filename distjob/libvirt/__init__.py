"""Wrappers for libvirt domains that acquire the matching distjob job before each call.

libvirt's daemon serializes the calls that change a VM, but only on its own host. These wrappers do
the same across all controllers and hosts, and also for sequences of calls. They use only libvirt's
public API, so they work with every hypervisor driver.

`install` does this for all calls of a process. `Domains` wraps single domains, and so does
`distjob.libvirt.aio.AsyncDomains` on asyncio. The table ``calls.tsv`` lists the job of each call.

A *block* is the body of ``with dom.job(...)``. `Held` describes the jobs that a call or a block
holds: ``held.long`` is the lease of the async job, and ``held.watch`` is its `JobMonitor`.

``blocking.py`` and ``aio.py`` have the wrappers, and ``runner.py`` makes a call under its jobs. The
folders are listed from the top down; a folder imports only those below it:

    _install/    `install`, which uses the blocking wrapper
    _sync/       ``distjob libvirt sync``, which repairs a host's claims
    _long/       long calls: monitor, resume and reconcile their work
    _calls/      which jobs a call needs, and the checks of its arguments
    _process/    the program's signals, garbage collector, event loops and connections

This package needs the ``libvirt`` extra. Of the rest, only ``distjob libvirt`` imports it.
"""

from __future__ import annotations

try:
    import libvirt  # noqa: F401  checked here, so that every submodule gives the same error
except ImportError as error:
    raise ModuleNotFoundError(
        f"distjob.libvirt needs libvirt-python, which cannot be imported ({error}). Run pip install"
        ' "distjob-vm[libvirt]"; the build needs libvirt-dev, pkg-config and gcc on Debian'
        " (libvirt-devel, pkgconf and gcc elsewhere). Or install python3-libvirt and create the"
        " venv with --system-site-packages",
        name="libvirt",
    ) from None

from distjob.libvirt._calls.plan import Held
from distjob.libvirt._install.installed import install
from distjob.libvirt._long.orphans import Orphan
from distjob.libvirt.blocking import Domain, Domains

__all__ = ["Domain", "Domains", "Held", "Orphan", "install"]
