"""Children of multiprocessing that never close their clients; see fault/test_multiprocessing.py.

The arguments are the settings, the start method, and cases of the form ``launcher:task``. Each case
uses the VM of that name. The output has the outcomes in each VM's history.
"""

import asyncio
import atexit
import json
import multiprocessing
import os
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing.util import Finalize

import distjob
import distjob.aio
from distjob.history import protocol

protocol.WRITE_DELAY = 1000  # only a close writes the history
SETTINGS, CASES = json.loads(sys.argv[1]), sys.argv[3:]
CONTEXT = multiprocessing.get_context(sys.argv[2])
kept = []


def connect():
    kept.append(distjob.connect(SETTINGS))
    return kept[-1]


if any(case.endswith("global_client") for case in CASES):
    connect()  # a child inherits this client, or makes its own during the import


# -- tasks -----------------------------------------------------------------------------------------


def global_client(vm):
    kept[0].begin(vm, "modify").end()


def initialized_client(vm):
    kept[-1].begin(vm, "modify").end()


def kept_client(vm):
    connect().begin(vm, "modify").end()


def dropped_client(vm):
    jobs = distjob.connect(SETTINGS)
    jobs.begin(vm, "modify").end()
    state = jobs._router.opened()[0].state
    del jobs
    while not state.closing:
        time.sleep(0)


def asyncio_client(vm):
    async def work():
        kept.append(jobs := await distjob.aio.connect(SETTINGS))
        await (await jobs.begin(vm, "modify")).end()

    asyncio.run(work())


def held_job(vm):
    kept.append(connect().begin(vm, "modify"))
    sys.exit()


def in_late_thread(function, *args):
    def run():
        threading.main_thread().join()
        time.sleep(0.2)  # lets an early close happen
        function(*args)

    threading.Thread(target=run, daemon=False).start()


def thread_with_job(vm):
    in_late_thread(in_late_thread, connect().begin(vm, "modify").end)


def thread_that_connects(vm):
    in_late_thread(kept_client, vm)


def idle_executor(vm):
    kept.append(threads := ThreadPoolExecutor())
    threads.submit(kept_client, vm).result()


def unfinished_thread(vm):
    kept_client(vm)
    threading.Thread(target=time.sleep, args=(0.2,), daemon=False).start()


def fail_if_distjob_waits_at_exit():
    if any(thread.name == "distjob-exit" for thread in threading.enumerate()):
        os._exit(1)


def unused_global_client(vm):
    in_late_thread(fail_if_distjob_waits_at_exit)


def closed_client(vm):
    with connect() as jobs:
        jobs.begin(vm, "modify").end()
    in_late_thread(fail_if_distjob_waits_at_exit)


def thread_that_connects_again(vm):
    connect().close()
    thread_that_connects(vm)


def no_client(vm):
    threading.Thread(target=time.sleep, args=(0.2,), daemon=False).start()


def exit_handler(vm):
    lease = connect().begin(vm, "modify")
    if CONTEXT.get_start_method() == "spawn" or sys.version_info >= (3, 13):
        atexit.register(lease.end)
    else:
        Finalize(None, lease.end, exitpriority=-10)


def finalizer_that_connects(vm):
    def work():
        with connect() as jobs, jobs.begin(vm, "modify"):
            time.sleep(0.2)  # lets an early close happen

    Finalize(None, work, exitpriority=0)


def grandchild(vm):
    with connect().begin(f"{vm}-parent", "modify"):
        process(kept_client, vm, None)


# -- launchers -------------------------------------------------------------------------------------


def initialize_and_run(task, vm, initializer):
    if initializer:
        initializer()
    task(vm)


def process(*args):
    child = CONTEXT.Process(target=initialize_and_run, args=args)
    child.start()
    child.join()
    assert child.exitcode == 0


def pool(task, vm, initializer, max_tasks=None):
    with CONTEXT.Pool(1, initializer, maxtasksperchild=max_tasks) as workers:
        workers.apply(int)
        workers.apply(task, (vm,))
        workers.close()
        workers.join()


def recycling_pool(*args):
    pool(*args, max_tasks=1)  # a daemon thread starts the second worker


def executor(task, vm, initializer):
    with ProcessPoolExecutor(1, CONTEXT, initializer) as workers:
        workers.submit(task, vm).result()


def main():
    lease = kept[0].begin("parent", "modify") if kept else None
    for case in CASES:
        launch, task = (globals()[name] for name in case.split(":"))
        launch(task, case, connect if task is initialized_client else None)
    if lease:
        lease.check(ask=True)
    with connect() as jobs:
        print(json.dumps({vm: [each.outcome for each in jobs.history(vm).entries] for vm in CASES}))


if __name__ == "__main__":
    main()
