"""Child processes that are started beside a busy etcd client run, and can connect themselves.

Set DISTJOB_TEST_CHILDREN to start more children of each sort.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.servers import EtcdNode

COUNT = int(os.environ.get("DISTJOB_TEST_CHILDREN", "5"))

_PROGRAM = """
import multiprocessing, os, signal, sys, threading, time
if __name__ == "__main__":  # a spawned child does not need these
    import asyncio, json, subprocess
    import grpc, grpc.aio  # a program may import grpcio for other purposes

def job(settings):
    import distjob, distjob.aio
    async def on_asyncio():
        async with distjob.aio.connect(settings) as jobs, jobs.begin("child", "query"):
            pass
    with distjob.connect(settings) as jobs, jobs.begin("child", "query"):
        pass
    asyncio.run(on_asyncio())

def forked(target, *args):
    if not (pid := os.fork()):
        signal.alarm(60)
        try:
            target(*args)
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

async def process(method):
    # Not in an executor's thread: Python 3.11 would try to join it when the child exits.
    child = multiprocessing.get_context(method).Process(target=time.sleep, args=(0.03,))
    child.start()
    await asyncio.to_thread(child.join, 60)
    child.kill(), child.join()
    return child.exitcode

async def child(sort, settings):
    if sort == "loop":
        return await (await asyncio.create_subprocess_exec("true")).wait()
    if sort.startswith("mp-"):
        return await process(sort.removeprefix("mp-"))
    return await asyncio.to_thread({
        "run": lambda: subprocess.call(["true"]),
        "user": lambda: subprocess.call(["true"], user=os.getuid()),
        "preexec": lambda: subprocess.call(["true"], preexec_fn=os.setsid),
        "fork": lambda: forked(time.sleep, 0.03),
        "connect": lambda: forked(job, settings),
    }[sort])

async def main(api, settings, counts):
    import distjob, distjob.aio
    working, done = threading.Event(), threading.Event()

    def work_in_thread():
        with distjob.connect(settings) as jobs, jobs.begin("held", "modify") as lease:
            while not done.is_set():
                jobs.begin("busy", "modify").end()
                working.set()
            lease.check()

    async def work_in_task():
        async with distjob.aio.connect(settings) as jobs, jobs.begin("held", "modify") as lease:
            while not done.is_set():
                async with jobs.begin("busy", "modify"):
                    working.set()
            lease.check()

    work = work_in_task() if api == "asyncio" else asyncio.to_thread(work_in_thread)
    worker = asyncio.create_task(work)
    try:
        assert await asyncio.to_thread(working.wait, 60)
        codes = {s: [await child(s, settings) for _ in range(n)] for s, n in counts.items()}
    finally:
        done.set()
        await worker
    print(json.dumps(codes))

if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], *map(json.loads, sys.argv[2:])))
"""


@pytest.mark.timeout(300 + 10 * COUNT)
@pytest.mark.parametrize("api", ["threads", "asyncio"])
def test_children_beside_a_busy_client_exit_with_0_and_print_nothing(
    api: str, etcd_server: EtcdNode, fresh_namespace: str, tmp_path: Path
) -> None:
    settings = {
        "namespace": fresh_namespace,
        "session": {"ttl": 60},
        "etcd": {"endpoints": [etcd_server.address], "timeout": 20},
        "disposable": True,
    }
    sorts = "run", "loop", "user", "preexec", "fork", "mp-fork", "mp-spawn", "mp-forkserver"
    counts = dict.fromkeys(sorts, COUNT)
    counts["connect"] = max(2, COUNT // 10)
    (program := tmp_path / "program.py").write_text(_PROGRAM)
    command = [sys.executable, "-W", "ignore", program, api, *map(json.dumps, (settings, counts))]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    assert json.loads(result.stdout) == {sort: [0] * count for sort, count in counts.items()}


def test_connecting_does_not_import_grpcio(etcd_server: EtcdNode, fresh_namespace: str) -> None:
    settings = {
        "namespace": fresh_namespace,
        "etcd": {"endpoints": [etcd_server.address]},
        "disposable": True,
    }
    settings["etcd"]["timeout"] = 10  # type: ignore[index]
    program = (
        f"import distjob, sys; distjob.connect({settings}).close(); print('grpc' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"
