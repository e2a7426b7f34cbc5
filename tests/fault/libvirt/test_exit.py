"""Calls under ``exec`` take their jobs while the interpreter exits."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

import distjob
from support.servers import require_libvirt
from support.under_exec import environment, exec_command, started_host, write_settings
from support.wait import until

pytestmark = pytest.mark.timeout(180)
VM = "6695eb01-f6a4-8304-79aa-97f2502e193f"
PROGRAM = """
import atexit, os, sys, threading

def work(write=os.write):
    try:
        {calls}
        write(1, b"done")
    except libvirt.libvirtError as error:
        write(1, b"error %d" % error.get_error_code())

class Guest:
    def __del__(self):
        work()

{register}
import libvirt
dom = libvirt.open(sys.argv[1]).lookupByUUIDString(sys.argv[2])
{first}
"""
MOMENTS = {
    "thread": "threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()",
    "atexit": "atexit.register(work)",
    "finalizer": "guest = Guest()",
}


def start(config, calls, moment="finalizer", first="", uri="test:///default", vm=VM):
    require_libvirt()
    code = PROGRAM.format(calls=calls, register=MOMENTS[moment], first=first)
    command = [*exec_command(config), sys.executable, "-c", code, uri, vm]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen(command, env=environment(), text=True, **pipes)


def sqlite(folder, wait):
    settings = {"sqlite": {"path": "jobs.db"}, "job": {"wait": wait}}
    return write_settings(folder / "distjob.yaml", settings)


@pytest.mark.parametrize("first", ["", "dom.suspend()"], ids=["first call", "later call"])
@pytest.mark.parametrize("moment", MOMENTS)
def test_calls_at_exit_run_under_their_jobs(config, moment, first):
    write_settings(config, json.loads(config.read_text()) | {"history": True})
    calls = "dom.destroy(); dom.create(); dom.connect().defineXML(dom.XMLDesc())"
    assert start(config, calls, moment, first).communicate() == ("done", "")
    with distjob.connect(config) as jobs:
        ended = {entry.job for entry in jobs.history(VM).entries}
        assert (ended - {"suspend"}, jobs.list()) == ({"destroy", "async start", "modify"}, [])


@pytest.mark.second_tier
def test_finalizer_gets_a_timeout_beside_a_job_and_otherwise_libvirts_error(tmp_path):
    libvirt, config = require_libvirt(), sqlite(tmp_path, 0)
    with distjob.connect(config) as jobs:
        with jobs.begin(VM, "modify"):
            output, _ = start(config, "dom.destroy()").communicate()
        assert output == f"error {libvirt.VIR_ERR_OPERATION_TIMEOUT}"
        output, _ = start(config, "dom.createWithFlags(1 << 30)").communicate()
        assert (output, jobs.list()) == (f"error {libvirt.VIR_ERR_INVALID_ARG}", [])


@pytest.mark.parametrize(
    "first",
    [
        "import typing; annotated: typing.Optional[Guest]",
        "import socket; socket.setdefaulttimeout(0.01)",
        "from gevent import monkey; monkey.patch_all()",
        "import eventlet; eventlet.monkey_patch()",
    ],
)
def test_finalizer_works_beside_other_modules(tmp_path, first):
    program = start(sqlite(tmp_path, 60), "dom.XMLDesc(); dom.destroy()", first=first)
    assert program.communicate()[0] == "done"


@pytest.mark.parametrize("executable", ["/bin/true", "/nonexistent"])
def test_finalizer_is_refused_if_no_process_holds_its_job(tmp_path, executable):
    first = f"sys.executable = {executable!r}; import distjob.libvirt; distjob.libvirt.install()"
    output, _ = start(sqlite(tmp_path, 0), "dom.destroy()", first=first).communicate()
    assert output == f"error {require_libvirt().VIR_ERR_OPERATION_FAILED}"


@pytest.mark.xdist_group("programs")
def test_finalizer_waits_for_its_job_and_does_not_undo_the_holders_change(tmp_path):
    config = sqlite(tmp_path, 120)
    with started_host((1, 3)) as host, distjob.connect(config) as jobs:
        guest = host.define()
        vm, calls = guest.UUIDString(), "dom.create(); dom.connect().defineXML(xml)"
        with jobs.begin(vm, "modify"):
            program = start(config, calls, first="xml = dom.XMLDesc()", uri=host.uri, vm=vm)
            until(lambda: jobs.status(vm).waiters, 100)
            guest.setMetadata(0, "by the holder", None, None)
            assert not guest.isActive()
        assert program.communicate()[0] == f"error {require_libvirt().VIR_ERR_OPERATION_FAILED}"
        guest.destroy()
        assert "by the holder" in guest.XMLDesc()
