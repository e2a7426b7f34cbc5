"""`install` on real QEMU guests: backups, migrations, saved memory, eventlet and gevent."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from importlib import import_module
from types import SimpleNamespace

import pytest

import distjob
from distjob import JobTimeout
from distjob.testing.memory import MemoryServer, MemoryStore
from support.event_loops import LOOPS
from support.libvirt_install import installed, open_program
from support.servers import require_libvirt
from support.wait import until

pytestmark = [pytest.mark.xdist_group("programs"), pytest.mark.timeout(180)]
GUEST = """<domain type='qemu'><name>guest</name><memory unit='MiB'>64</memory>
<os><type arch='x86_64' machine='pc'>hvm</type></os><devices>
<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='{folder}/disk'/>
<target dev='vda' bus='virtio'/></disk><graphics type='vnc' passwd='old'><listen type='none'/>
</graphics><controller type='usb' model='none'/><memballoon model='none'/></devices></domain>"""
PULL_BACKUP = """<domainbackup mode='pull'><server transport='unix' socket='{folder}/nbd'/>
<disks><disk name='vda' type='file'><scratch file='{folder}/scratch'/></disk></disks>
</domainbackup>"""
PUSH_BACKUP = """<domainbackup mode='push'><disks><disk name='vda' type='file'>
<driver type='raw'/><target file='{folder}/backup'/></disk></disks></domainbackup>"""
APIS = ["threads", "asyncio", "install"]


@pytest.fixture
def lab(libvirt_pair, tmp_path):
    """Provide a running, persistent guest, and a client on the SQLite store in ``config``."""
    libvirt, folder = require_libvirt(), libvirt_pair[0].folder / "data"
    (folder / "disk").write_bytes(b"\1" * 2**20)
    (folder / "disk").chmod(0o666)
    uri, config = libvirt_pair[0].uri("qemu"), tmp_path / "distjob.yaml"
    config.write_text(json.dumps({"sqlite": {"path": "jobs.db"}, "job": {"wait": 60}}))
    conn, target = libvirt.open(uri), libvirt.open(libvirt_pair[1].uri("qemu"))
    guest = conn.defineXML(GUEST.format(folder=folder))
    guest.create()
    with distjob.connect(config) as jobs:
        names = {"libvirt": libvirt, "folder": folder, "uri": uri, "config": config, "jobs": jobs}
        yield SimpleNamespace(**names, conn=conn, target=target, guest=guest, vm=guest.UUIDString())
    for dom in (*conn.listAllDomains(), *target.listAllDomains()):
        with suppress(libvirt.libvirtError):
            dom.destroy()
        with suppress(libvirt.libvirtError):
            dom.undefineFlags(libvirt.VIR_DOMAIN_UNDEFINE_MANAGED_SAVE)


@contextmanager
def python(lab, code, prelude=""):
    """Run a program that has called `install`, and in which ``dom`` is the guest."""
    start = f"""{prelude}
import sys, libvirt, distjob, distjob.libvirt
distjob.libvirt.install({str(lab.config)!r})
conn = libvirt.open({lab.uri!r})
dom = conn.lookupByName("guest")
"""
    command = [sys.executable, "-u", "-W", "ignore", "-c", start + code]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as child:
        try:
            yield child
            assert child.wait(60) == 0
        finally:
            child.kill()


# -- backups --------------------------------------------------------------------------------------


def test_pull_backup_returns_with_its_job_which_ends_with_abort_job(lab):
    with installed(lab.config):
        conn = lab.libvirt.open(lab.uri)
        dom = conn.lookupByName("guest")
        assert dom.backupBegin(PULL_BACKUP.format(folder=lab.folder), None) == 0
        conn.close()
        assert lab.jobs.status(lab.vm).long.job == "async backup"
        dom.suspend()
        assert lab.jobs.status(lab.vm).long.alive
        dom.abortJob()
        assert lab.jobs.status(lab.vm).idle


def test_abort_request_stops_a_kept_backup(lab):
    with installed(lab.config):
        lab.guest.backupBegin(PULL_BACKUP.format(folder=lab.folder), None)
        lab.jobs.abort(lab.vm)
        lab.jobs.wait_idle(lab.vm)
    assert lab.guest.jobInfo()[0] == lab.libvirt.VIR_DOMAIN_JOB_NONE


def test_push_backup_ends_its_job_and_leaves_its_result_to_the_program(lab):
    with installed(lab.config):
        lab.guest.backupBegin(PUSH_BACKUP.format(folder=lab.folder), None)
        lab.jobs.wait_idle(lab.vm)
    assert lab.guest.jobStats(lab.libvirt.VIR_DOMAIN_JOB_STATS_COMPLETED)["success"]
    (lab.folder / "backup").unlink()


@pytest.mark.second_tier
def test_backup_that_outlives_the_program_keeps_its_job_until_a_reconciliation(lab):
    with python(lab, f"dom.backupBegin({PULL_BACKUP.format(folder=lab.folder)!r}, None)"):
        pass
    domains = import_module("distjob.libvirt").Domains(lab.jobs)
    assert [orphan.ended for orphan in domains.reconcile(lab.conn)] == [False]
    lab.guest.abortJob()
    until(lambda: domains.reconcile(lab.conn)[0].ended)


# -- other calls ----------------------------------------------------------------------------------


@pytest.mark.second_tier
def test_migration_runs_under_its_job_and_returns_a_plain_domain(lab):
    libvirt = lab.libvirt
    arguments = (lab.target, {"migrate_uri": "tcp:127.0.0.1"}, libvirt.VIR_MIGRATE_UNSAFE)
    with installed(lab.config), ThreadPoolExecutor() as pool:
        with lab.jobs.begin(lab.vm, "modify"):
            migration = pool.submit(lab.guest.migrate3, *arguments)
            until(lambda: lab.jobs.status(lab.vm).waiters)
        moved = migration.result(100)
        assert (type(moved), moved.connect()) == (libvirt.virDomain, lab.target)
        with pytest.raises(libvirt.libvirtError) as raised:
            lab.guest.destroy()  # the usual cleanup of the source
    assert raised.value.get_error_code() == libvirt.VIR_ERR_OPERATION_INVALID
    assert lab.jobs.status(lab.vm).idle


def test_saved_memory_is_changed_only_under_a_job(lab):
    lab.guest.managedSave()
    server, xml = MemoryServer(), lab.guest.managedSaveGetXMLDesc()
    with distjob.Client(MemoryStore(server)) as jobs, jobs.begin_async(lab.vm, "maintenance"):
        for api in APIS:
            with open_program(api, server, lab.conn) as program:
                for call in (("managedSaveRemove",), ("managedSaveDefineXML", xml)):
                    with pytest.raises(JobTimeout):
                        program.call(lab.guest, *call)
    assert lab.guest.hasManagedSaveImage()


def test_anothers_restart_outdates_no_read_but_a_new_password_does(lab):
    domains, secure = import_module("distjob.libvirt").Domains(lab.jobs), 3
    xml = domains.domain(lab.guest).XMLDesc(secure)
    lab.guest.destroy()
    domains.defineXML(lab.conn, xml)
    lab.guest.create()
    domains.defineXML(lab.conn, xml)
    lab.conn.defineXML(xml.replace("passwd='old'", "passwd='new'"))
    with pytest.raises(distjob.StaleDefinition):
        domains.defineXML(lab.conn, xml)


def test_restart_on_a_closed_connection_leaves_no_job_and_no_socket(lab):
    for api in APIS:
        server, sockets = MemoryServer(), set(os.listdir("/proc/self/fd"))  # noqa: PTH208
        conn = lab.libvirt.open(lab.uri)
        dom = conn.lookupByName("guest")
        conn.close()
        with open_program(api, server, conn) as program:
            program.call(dom, "destroy")
            program.call(dom, "create")
            with pytest.raises(lab.libvirt.libvirtError, match="already running"):
                program.call(dom, "create")
        with distjob.Client(MemoryStore(server)) as jobs:
            assert jobs.list() == []
        del dom
        import_module("gc").collect()
        assert set(os.listdir("/proc/self/fd")) <= sockets  # noqa: PTH208


# -- greenlets ------------------------------------------------------------------------------------

EVENTLET = "import eventlet; eventlet.monkey_patch(); from eventlet import tpool"
GEVENT = "from gevent import monkey; monkey.patch_all(); import gevent"
CALLS = {
    "eventlet": (EVENTLET, "lambda name: getattr(dom, name)()"),
    "tpool.Proxy": (EVENTLET, "lambda name: getattr(tpool.Proxy(dom), name)()"),
    "tpool.execute": (EVENTLET, "lambda name: tpool.execute(lambda: getattr(dom, name)())"),
    "Domains": (EVENTLET, "lambda name: getattr(domains.domain(tpool.Proxy(dom)), name)()"),
    "gevent": (GEVENT, "lambda name: getattr(dom, name)()"),
    "threadpool": (GEVENT, "lambda name: gevent.get_hub().threadpool.apply(getattr(dom, name))"),
}
SLOW_CALL = """
import threading
renewed = threading.Semaphore(0)
settings = {{"sqlite": {{"path": {path!r}}}, "session": {{"ttl": 60}}}}
jobs = distjob.connect(settings, hooks=[
    lambda event: isinstance(event, distjob.hooks.Renewed) and renewed.release()
])
other = jobs.begin("another", "modify")
other._renew_every(0.2)
distjob.libvirt.install(jobs)
domains, call = distjob.libvirt.Domains(jobs), {call}

def report():
    while not jobs.status(dom.UUIDString()).holders:
        renewed.acquire()
    threading.Thread(target=call, args=["memoryStats"]).start()
    while renewed.acquire(blocking=False):
        pass
    for _ in range(3):
        renewed.acquire()
    print(jobs.status(dom.UUIDString()).holders[0].job)

threading.Thread(target=report).start()
call("suspend")
call("XMLDesc")
{block}
other.end()
jobs.close()
"""


@pytest.mark.parametrize("way", CALLS)
def test_session_is_renewed_during_slow_calls_of_greenlets(lab, way):
    prelude, call = CALLS[way]
    block = "with domains.domain(dom).job('modify'): call('resume')"
    code = SLOW_CALL.format(
        path=str(lab.config.with_name("jobs.db")),
        call=call,
        # gevent's pool does not pass on the context, which has the block.
        block="call('resume')" if way == "threadpool" else block,
    )
    qemu = int(next(lab.folder.parent.rglob("guest.pid")).read_text())
    os.kill(qemu, signal.SIGSTOP)
    with python(lab, code, prelude) as child:
        try:
            assert child.stdout.readline() == "suspend\n"
        finally:
            os.kill(qemu, signal.SIGCONT)
    assert lab.guest.state()[0] == lab.libvirt.VIR_DOMAIN_RUNNING
    assert lab.jobs.status(lab.vm).idle


ASYNCIO_CALLS = """
import asyncio, distjob.aio
from distjob.libvirt.aio import AsyncDomains

async def main():
    renewed = asyncio.Event()
    hooks = [lambda event: isinstance(event, distjob.hooks.Renewed) and renewed.set()]
    async with distjob.aio.connect({config!r}, hooks=hooks) as jobs:
        guest = AsyncDomains(jobs).domain(dom)
        async with jobs.begin("another", "modify") as other:
            other._renew_every(0.2)
            slow_call, renewals = asyncio.create_task(guest.suspend()), 0
            while renewals < 3 and not slow_call.done():
                renewed.clear()
                await renewed.wait()
                renewals += bool((await jobs.status(guest.vm)).holders)
            print("renewals:", renewals)
            await slow_call
        async with guest.job("modify"):
            await guest.resume()
        address = {{"migrate_uri": "tcp:127.0.0.1"}}
        await guest.migrate3(libvirt.open({target!r}), address, libvirt.VIR_MIGRATE_UNSAFE)
"""


@pytest.mark.parametrize("loop", LOOPS)
def test_asyncio_wrapper_renews_during_a_slow_call_and_migrates(lab, loop):
    prelude, start = LOOPS[loop]
    code = ASYNCIO_CALLS.format(config=str(lab.config), target=lab.target.getURI())
    qemu = int(next(lab.folder.parent.rglob("guest.pid")).read_text())
    os.kill(qemu, signal.SIGSTOP)
    with python(lab, code + start, prelude) as child:
        try:
            assert child.stdout.readline() == "renewals: 3\n"
        finally:
            os.kill(qemu, signal.SIGCONT)
    assert lab.target.lookupByName("guest").state()[0] == lab.libvirt.VIR_DOMAIN_RUNNING
    assert lab.jobs.status(lab.vm).idle
