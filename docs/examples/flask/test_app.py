"""Test the service through HTTP. A generator as the body acts in the middle of a request."""

import os
import signal
import socket
import time
from contextlib import closing
from http.client import HTTPConnection

import distjob

VM = "0b5e7c1a-42aa-4c0e-9d53-6f1d2a7b8c90"


def put_disk(port, body):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("PUT", f"/vms/{VM}/disk", body)
        return connection.getresponse().read().decode()


def wait_for_holder():
    with distjob.connect() as jobs:
        for _ in range(600):
            if holders := jobs.status(VM).holders:
                return holders[0]
            time.sleep(0.1)
    raise TimeoutError("the service did not begin a job")


def test_busy_vm_is_not_changed(port, tmp_path):
    with distjob.connect() as jobs, jobs.begin(VM, distjob.Job.MODIFY):
        assert put_disk(port, b"image").startswith("busy")
    assert not (tmp_path / VM).exists()


def test_interrupted_upload_is_not_written(port, tmp_path):
    assert put_disk(port, b"before") == "written"
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("PUT", f"/vms/{VM}/disk", b"half", {"Content-Length": "8"})
        connection.sock.shutdown(socket.SHUT_WR)
        assert connection.getresponse().status == 400
    assert (tmp_path / VM).read_bytes() == b"before"


def test_lost_lease_is_reported(port, distjob_store):
    def upload():
        wait_for_holder()
        distjob_store.revoke(VM, confirm=False)  # the holder is in another process
        yield b"image"

    assert put_disk(port, upload()).startswith("unconfirmed")


def test_service_recovers_from_an_outage(port, distjob_store, tmp_path):
    assert put_disk(port, b"before") == "written"
    with distjob_store.outage():
        assert put_disk(port, b"during").startswith("unavailable")
    assert (tmp_path / VM).read_bytes() == b"before"
    assert put_disk(port, b"after") == "written"


def test_write_of_a_frozen_holder_is_refused(port, tmp_path):
    def upload():
        worker = wait_for_holder().pid
        os.kill(worker, signal.SIGSTOP)
        try:
            with distjob.connect() as jobs:
                jobs.begin(VM, distjob.Job.MODIFY).end()  # waits until the frozen job expires
            assert put_disk(port, b"new") == "written"
        finally:
            os.kill(worker, signal.SIGCONT)
        yield b"stale"

    assert put_disk(port, upload()).startswith("refused")
    assert (tmp_path / VM).read_bytes() == b"new"
