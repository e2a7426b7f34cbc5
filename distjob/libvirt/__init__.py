"""Wrappers for libvirt domains that acquire the matching distjob job before each call.

libvirt's daemon serializes the calls that change a VM, but only on its own host. These wrappers do
the same across all controllers and hosts, and also for sequences of calls. They use only libvirt's
public API, so they work with every hypervisor driver.

`install` does this for all calls of a process. `Domains` wraps single domains, and so does
`distjob.libvirt.aio.AsyncDomains` on asyncio. The table ``calls.tsv`` lists the job of each call.

A *block* is the body of ``with dom.job(...)``. `Held` describes the jobs that a call or a block
holds: ``held.long`` is the lease of the async job, and ``held.watch`` is its `JobMonitor`.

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

from distjob.libvirt.blocking import Domain, Domains
from distjob.libvirt.installed import install
from distjob.libvirt.orphans import Orphan
from distjob.libvirt.plan import Held

__all__ = ["Domain", "Domains", "Held", "Orphan", "install"]
