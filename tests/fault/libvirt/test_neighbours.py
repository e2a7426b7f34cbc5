"""On a real daemon, a guest that is stuck on its storage delays no call on another guest."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from unittest.mock import Mock

import pytest

from distjob.testing.memory import MemoryServer
from support.libvirt_install import open_program
from support.servers import require_libvirt
from support.under_exec import DISK, GUEST, started_host
from support.wait import until

pytestmark = [pytest.mark.xdist_group("own-definitions"), pytest.mark.timeout(300)]
TIMEOUT = 60


@pytest.fixture(scope="module")
def host():
    with started_host((5, 5)) as running:
        yield running


@contextmanager
def stuck_guest(host, name):
    """Keep a guest locked in libvirt: its start reads the header of a disk that is a FIFO."""
    os.mkfifo(fifo := host.folder / name)
    fifo.chmod(0o666)
    writers = []

    def has_reader():
        with suppress(OSError):
            writers.append(os.open(fifo, os.O_WRONLY | os.O_NONBLOCK))
        return writers

    with closing(require_libvirt().open(host.uri)) as conn, ThreadPoolExecutor() as pool:
        start = pool.submit(conn.defineXML(GUEST.format(name=name, disk=DISK.format(fifo))).create)
        until(has_reader, TIMEOUT)
        try:
            yield
            assert not start.done()
        finally:
            fifo.unlink()
            os.close(writers[0])


@pytest.mark.parametrize("api", ["threads", "asyncio", "install"])
def test_guest_is_defined_and_undefined_beside_a_stuck_one(host, api):
    libvirt, guest = require_libvirt(), host.define()

    def edit():
        libvirt.registerErrorHandler(handler := Mock(), None)
        with open_program(api, MemoryServer(), host.conn) as program:
            xml = program.call(guest, "XMLDesc", libvirt.VIR_DOMAIN_XML_INACTIVE)
            program.on_connection("defineXML", xml)
            program.call(guest, "undefine")
            program.on_connection("defineXML", xml)
        handler.assert_not_called()

    with ThreadPoolExecutor() as pool, stuck_guest(host, api):
        pool.submit(edit).result(TIMEOUT)
