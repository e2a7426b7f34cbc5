"""Keep distjob's polls from disturbing the program's connection to libvirt.

A daemon stops reading a connection that has ``max_client_requests`` calls in progress. It then
misses the answers to its keep-alive messages, and closes the connection. A poll can last as long as
a long call, because it waits for the domain's job and for QEMU. So a connection has one poll at a
time, only while another slot stays free, and only for a guest whose monitor is idle.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from weakref import WeakKeyDictionary

import libvirt

from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.libvirt._process.native import Direct, raw_of

SLOTS = 5
"""The default of ``max_client_requests``. A client cannot read the daemon's value."""
RETRY_DELAYS = (0.0, 0.01, 0.02, 0.04)
"""Seconds before each try of a poll, so that another quick query does not cost it its turn."""
WAKE_DELAYS = (1.0, 2.0, 4.0, 8.0, 16.0)
"""Seconds between the extra calls that `waking` makes while a poll has not returned."""

_Requests = WeakKeyDictionary[object, list[object]]
_long_calls: _Requests = WeakKeyDictionary()
_quiet: _Requests = WeakKeyDictionary()
_polls: _Requests = WeakKeyDictionary()


@contextmanager
def _listed(requests: _Requests, conn: Direct) -> Iterator[bool]:
    """List a request during the body. Yield whether it is the oldest of its connection."""
    entries, entry = requests.setdefault(raw_of(conn), []), object()
    try:
        entries.append(entry)
        yield entries[0] is entry
    finally:
        with suppress(ValueError):  # Ctrl-C came before the entry
            entries.remove(entry)


@contextmanager
def long_call(conn: Direct) -> Iterator[None]:
    """Count the body as a call that occupies a slot of ``conn``."""
    with _listed(_long_calls, conn):
        yield


@contextmanager
def turn(domain: Direct) -> Iterator[bool]:
    """Yield whether the body may poll ``domain``."""
    conn = domain.connect()
    for delay in RETRY_DELAYS:
        if len(_long_calls.get(raw_of(conn), ())) + 1 >= SLOTS:
            break
        time.sleep(delay)
        with _listed(_polls, conn) as is_alone:
            if is_alone and is_idle(domain):
                yield True
                return
    yield False


def is_idle(domain: Direct) -> bool:
    """Return whether a guest runs, and no call uses its monitor. This does not wait for QEMU."""
    try:
        with quietly(conn := domain.connect()):  # a transient guest is gone before its call returns
            if not domain.isActive():
                return False
            has_monitor = conn.getType() == "QEMU"
            return not has_monitor or domain.controlInfo()[0] == libvirt.VIR_DOMAIN_CONTROL_OK
    except libvirt.libvirtError:
        return False


@contextmanager
def waking(conn: Direct) -> Iterator[None]:
    """Make extra calls on ``conn`` while the body is slow. The daemon answers them at once.

    While one thread waits in a long call, the client of libvirt 9.0 can miss that another thread
    has queued a call on the same connection. That call is then sent only with the next one, so an
    abort would wait for the end of the migration.
    """
    done, pending = ThreadEvent(), [conn]

    def call() -> None:
        with suppress(libvirt.libvirtError, IndexError):
            pending[0].getLibVersion()

    def wake() -> None:
        for delay in WAKE_DELAYS:
            if done.wait(delay):
                return
            with suppress(RuntimeError):  # this call can be missed too, so it gets its own thread
                threading.Thread(target=call, name="distjob-libvirt", daemon=True).start()

    try:
        with suppress(RuntimeError):  # no thread starts while the interpreter exits
            start_thread(threading.Thread(target=wake, name="distjob-libvirt", daemon=True))
        yield
    finally:
        pending.clear()  # the thread ends later, and must not keep the connection open
        done.set()


@contextmanager
def quietly(conn: Direct) -> Iterator[None]:
    """Keep errors on ``conn`` from stderr and the program's handler. They are still raised.

    This applies to all threads, so use it only for a quick question that an error answers.
    """
    if not (address := conn.c_pointer()):  # the program has closed it, and nothing keeps it open
        yield
        return
    # libvirt-python does not expose a connection's handler, so the program has set none.
    pointer = ctypes.c_void_p(address)
    try:
        with _listed(_quiet, conn):
            _library().virConnSetErrorFunc(pointer, None, _library().virGetLastErrorCode)  # a no-op
            yield
    finally:
        if not _quiet.get(raw_of(conn)):
            _library().virConnSetErrorFunc(pointer, None, None)


@cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL(libvirt.libvirtmod.__file__)
