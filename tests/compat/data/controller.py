"""A controller that the tests run on the source tree of an earlier release.

    python controller.py SETTINGS_JSON GUARD_FILE

It reads one command per line from stdin, and prints each result as one line of JSON. The commands
are the methods of `Controller`. An error is printed as {"error": "TYPE: MESSAGE"}.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

import distjob
from distjob.config import load, open_backend
from distjob.fencing import Guard

GUESTS = {"migrating": str(uuid.UUID(int=1)), "switched": str(uuid.UUID(int=2))}
CHILDREN = {"finished child": {"target": "b"}, "running child": {"target": "b"}}
EXPORTS = {f"{state} child": {"target": "b"} for state in ("done", "failed", "running", "busy")}
MARKED = {
    name: str(uuid.UUID(int=number))
    for number, name in enumerate((*GUESTS, "starting", "running", "paused", "missed pause"), 1)
}
STATUSES = {
    "starting": ("paused", "start"),
    "paused": ("paused",),
    "migrating": ("running", "migration out", "begin3"),
    "copying": ("paused", "migration out", "perform3"),
    "arriving": ("paused", "migration in", "finish3"),
}
"""The state, the job and the phase in libvirt's status file of a guest."""
SNAPSHOT = {"name": "snap-é", "disks": ["vda", None], "size": 1.5}
"""The result of a step."""
STARTS = {
    name: str(uuid.UUID(int=number))
    for number, name in enumerate(
        ("once", "saved", "autostart", "disabled", "unsaved", "moved", "held", "admitted"), 1
    )
}
"""The guests with a pending start, in the order of their refusals."""
REPLICAS = {"delegating": ("first replica", "second replica"), "undeleted": ("failed replica",)}
"""The VMs to which the cleanup "delete" of a VM delegates."""
OPERATION = {"operation": "resize-17"}
"""The id of every reservation."""


class Controller:
    def __init__(self, settings, guard_path):
        self.settings = load(settings)
        self.guard_path = guard_path
        self.leases = []  # 0.2.0 ends a lease that is garbage-collected
        self.client = self.store = None

    def connect(self):
        self.client = distjob.connect(self.settings)

    def open_store(self):
        self.store = open_backend(self.settings)

    def write_jobs(self):
        """Begin the jobs of the recordings. Return their status and the fences of the guard."""
        client = self.client
        client.begin("idle", "modify").end()

        orphan = client.begin_async("orphan", "backup", on_owner_loss="orphan", api="nightly")
        orphan.set_phase("copying")
        orphan.allow("query", "abort", "suspend")
        orphan.set_progress(3, 10, "GiB")
        client.abort("orphan", reason="the target is full")

        # Never changed after its grant, so 0.1.0 stores no token. In etcd's layout 1, its key is
        # the one that layout 3 gives to the VM "orphan".
        self.leases.append(client.begin_async("orphan/value", "save", on_owner_loss="orphan"))

        detached = client.begin_async("detached", "migration out")
        detached.set_phase("perform")
        detached.detach()

        with client.begin("held", "modify") as ended:
            fences = {"ended": fence_of(ended, "sync"), "orphan": fence_of(orphan, "async")}
        held = client.begin("held", "modify", agent="query", api="attach disk")
        self.leases += [orphan, held]
        threading.Thread(
            target=lambda: client.begin("held", "query", wait=600), daemon=True
        ).start()

        with Guard(
            self.guard_path, **({"volatile": True} if hasattr(held, "fence") else {})
        ) as guard:
            for lease, slot in ((orphan, "async"), (held, "sync")):
                fence = (lease.fence,) if hasattr(lease, "fence") else (slot, lease.token)
                guard.admit(lease.vm, *fence)

        while not (client.status("held").waiters and client.status("orphan").holders[0].progress):
            time.sleep(0.01)
        return {"vms": msgspec.to_builtins(client.list()), "fences": fences}

    def write_features(self):
        """Write the histories, placements and resources of 0.3.0. Return them, as it reads them."""
        try:
            from distjob.placement.host import Host
        except ImportError:  # 0.3.0
            from distjob.host import Host

        for _ in range(2):  # each client writes one batch when it is closed
            with distjob.connect(self.settings) as client:
                write_history(client)

        client = self.client
        Host(client, "host-a").start("active", "web-1")
        Host(client, "host-a").start("migrating", "web-2")
        Host(client, "host-b").start("migrating", "web-2", incoming=True)
        Host(client, "host-a").start("duplicated", "web-3")
        Host(client, "host-b").confirm("duplicated", "web-3")

        exclusive = client.acquire("exclusive")
        stale = exclusive.fence
        exclusive.end()
        exclusive = client.acquire("exclusive", api="update")
        with Guard(self.guard_path, volatile=True) as guard:
            guard.admit("exclusive", exclusive.fence)
        self.leases += [
            exclusive,
            client.acquire("pool", limit=2, api="build", labels={"tenant": "blue"}),
            client.acquire("pool", limit=3),
            client.acquire("shared", shared=True),
            client.begin_many({"one": "modify", "two": "query"}, limits={"many": 1}),
            client.begin_async(
                "orphan",
                "migration out",
                on_owner_loss="orphan",
                labels={"target": "host-b"},
                limits={"host-a/out": 1, "host-b/in": 2},
            ),
        ]
        client.begin_async("detached", "backup", limits={"backups": "exclusive"}).detach()
        for name, limit in (("pool", 2), ("shared", None)):
            options = {"limit": limit, "wait": 600}
            threading.Thread(
                target=client.acquire, args=[name], kwargs=options, daemon=True
            ).start()
            while not client.resource(name).waiters:
                time.sleep(0.01)
        return msgspec.to_builtins(
            {
                "vms": client.list(),
                "resources": client.resources(),
                "placements": client.placements(),
                "history": client.history("past"),
                "fences": {"stale": str(stale), "held": str(exclusive.fence)},
            }
        )

    def write_workers(self):
        """Leave an accepted job of 0.5.0 in each state. Return their outcomes, by VM."""
        from distjob import worker

        client, tickets = self.client, {}

        def handle(job):
            tickets[job.vm] = job.accepted.ticket
            if job.vm == "parent":
                worker.delegate(job, "save", CHILDREN)
            elif job.vm == "failed":
                raise worker.JobFailed("the pool is full")
            elif job.vm == "given up":
                job.set_phase("copying")
                raise OSError("the link is down")
            elif job.vm.startswith("running"):
                job.add_limits({"backups": 2})
                job.set_phase("copying")
                threading.Event().wait()

        for vm in ("waiting", "running", "parent", "given up", "done", "failed", "aborted"):
            kind = "dump" if vm == "waiting" else "backup"
            tickets[vm] = worker.accept(client, vm, kind, labels={"pool": "cold"}, key=vm)
        client.abort("aborted", ticket=tickets["aborted"], reason="a mistake")
        handlers = {"backup": handle, "save": handle}
        threading.Thread(
            target=lambda: worker.run(client, handlers, attempts=1), daemon=True
        ).start()

        for vm in ("given up", "done", "failed", "aborted"):
            worker.outcome(client, vm, tickets[vm], wait=60)
        while not ((progress := client.status("parent").long.progress) and progress.done):
            time.sleep(0.01)
        while not all(client.status(vm).long.phase for vm in ("running", "running child")):
            time.sleep(0.01)
        outcomes = {vm: worker.outcome(client, vm, ticket) for vm, ticket in tickets.items()}
        return {"outcomes": msgspec.to_builtins(outcomes)}

    def write_resumes(self):
        """Leave one migration of 0.5.0 before its switch-over, and one after it."""
        from distjob.placement.host import Host

        with contextlib.ExitStack() as stack:
            source, target = (AgentHost(stack, name) for name in ("source", "target"))
            source.start_agent(self.settings)
            target.start_agent(self.settings)
            carried = {}
            for name, vm in GUESTS.items():
                Host(self.client, "source").start(vm, name)
                source.call("resume", name)
                carried[name] = source.call("migrate", name).removeprefix("+")
                Host(self.client, "target").start(vm, name, incoming=True)
            target.call("resume", "switched", carried["switched"])
            return {
                "placements": msgspec.to_builtins(self.client.placements()),
                "carried": carried,
                "agents": {host.name: host.dump_state() for host in (source, target)},
            }

    def write_named(self):
        """Leave named jobs that use each field of 0.6.0. Return their outcomes, by VM."""
        from distjob import worker

        client, tickets = self.client, {}

        class PoolFull(worker.JobFailed):
            pass

        def handle(job):
            tickets[job.vm] = job.accepted.ticket
            job.set_phase("copying")
            if job.vm == "parent":
                worker.delegate(job, "save", EXPORTS, name="export")
            elif job.vm == "failed child":
                raise PoolFull("the pool is full")
            elif job.vm in ("backoff", "given up", "retried") and job.accepted.attempts == 1:
                raise OSError("the link is down")
            elif job.vm == "queued":
                job.add_limits({"exports": 1})
            elif job.vm != "done child":
                threading.Event().wait()

        def accept(vm, name):
            tickets[vm] = worker.accept(client, vm, "backup", name=name, key=vm)

        def start_worker(*names, **options):
            arguments = client, dict.fromkeys(names, handle)
            thread = threading.Thread(
                target=worker.run, args=arguments, kwargs=options, daemon=True
            )
            thread.start()
            return thread

        def job_of(vm):
            return client.status(vm).long

        def fail_once(vm, name, attempts):
            accept(vm, name)
            thread = start_worker(name, attempts=attempts, stop=(stop := threading.Event()))
            wait_until(lambda: (job := job_of(vm)).accepted.error and job.left)
            stop.set()
            thread.join()

        fail_once("given up", "resize", attempts=1)
        fail_once("backoff", "resize", attempts=2)
        accept("waiting", "resize")
        client.begin_async("busy child", "dump", limits={"exports": 1}).detach()
        for vm, name in ("parent", "drain"), ("queued", "export"), ("retried", "export"):
            accept(vm, name)
        start_worker("drain", "export")
        wait_until(lambda: job_of("parent").progress == distjob.Progress(2, 4, "jobs"))
        wait_until(lambda: job_of("running child").phase and job_of("retried").accepted.last_error)
        wait_until(lambda: job_of("queued").accepted.waits_for)
        wait_until(lambda: client.resource("exports").waiters)
        outcomes = {vm: worker.outcome(client, vm, ticket) for vm, ticket in tickets.items()}
        return {"outcomes": msgspec.to_builtins(outcomes)}

    def write_machines(self):
        """Leave claims with the fingerprints of 0.6.0, and a managed save in each state."""
        with tempfile.TemporaryDirectory() as folder:
            machine, other = Machine(Path(folder), "a"), Machine(Path(folder), "b")
            a, b = machine.host(self.client, "host-a"), other.host(self.client, "host-b")
            for vm in ("running", "stranded", "saved", "outdated", "noted"):
                a.start(vm, vm)
            seen = self.client.placement("stranded")
            a.confirm_if_unchanged(seen, "stranded", migrating=False, stranded=True)
            for vm in ("saved", "outdated", "noted"):
                (image := machine.save(vm)).note("release", machine.root)
                if vm != "noted":  # saved in an outage, and then released by an operator
                    image.record(a)
                a.release(vm)
            other.start(b, "outdated")
            b.release("outdated")
            saves = {vm: a.update_saves(vm, dict) for vm in ("saved", "outdated")}
            return msgspec.to_builtins(
                {"placements": self.client.placements(), "saves": saves, "files": machine.dump()}
            )

    def write_markers(self):
        """Let the release's lock driver and agent leave a marker of each kind."""
        # The release's own test support builds the release's driver.
        sys.path.insert(0, str(Path(distjob.__file__).parents[1] / "tests"))
        from distjob.placement.host import Host
        from support.driver_calls import Caller

        with contextlib.ExitStack() as stack:
            hosts, states = [], {}
            for name in ("source", "target"):
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                hosts.append(DriverHost(stack, name, Caller(folder)))
                hosts[-1].start_agent(self.settings)
            source, target = hosts
            for name, vm in MARKED.items():
                Host(self.client, "source").start(vm, name)
                source.drive("spawn", name, "starting")
                if name != "starting":
                    source.drive("acquire", name, "starting")
            states["paused"] = source.drive("release", "paused", "paused")
            source.drive("acquire", "missed pause", "paused")
            for name, vm in GUESTS.items():
                states[name] = source.drive("inquire", name, "migrating")
                Host(self.client, "target").start(vm, name, incoming=True)
                target.drive("spawn", name, "arriving")
            target.drive("acquire", "switched", "arriving", states["switched"])
            wait_until(lambda: source.is_settled() and target.is_settled())
            return {
                "placements": msgspec.to_builtins(self.client.placements()),
                "states": states,
                "markers": {host.name: host.markers() for host in hosts},
                "agents": {host.name: host.dump_state() for host in hosts},
            }

    def write_steps(self):
        """Leave jobs of 0.7.0 in a step, or in the cleanup after each kind of error."""
        from distjob import worker
        from distjob.worker import parts, results

        client, tickets, blocked, stored = self.client, {}, set(), {}
        cleaning = ("failed", "timeout", "invalid", "outside", "thread")

        class PoolFull(worker.JobFailed):
            __module__, __qualname__ = "service", "PoolFull"

        def block(job):
            blocked.add(job.vm)
            threading.Event().wait()

        def copy(job):
            if job.vm == "failed":
                error = PoolFull("the pool is full")
                error.pool = "cold"
                raise error
            if job.vm == "timeout":
                raise TimeoutError("the copy is too slow")
            if job.vm == "parent":
                worker.delegate(job, "save", CHILDREN, name="export")
            return object() if job.vm == "invalid" else block(job)

        def back_up(job):
            stored[job.vm] = job._held
            worker.step(job, "snapshot", lambda: SNAPSHOT)
            if job.vm == "thread":
                with ThreadPoolExecutor() as pool:
                    pool.submit(worker.step, job, "delete", block, job).result()
            try:
                if job.vm == "outside":
                    raise worker.JobFailed("the quota is used up")
                worker.step(job, "copy", copy, job)
            finally:
                worker.step(job, "delete", block, job)

        def export(job):
            tickets[job.vm] = job.accepted.ticket
            if job.vm == "running child":
                block(job)

        with distjob.connect(self.settings) as other:  # closing it writes its history
            ticket = worker.accept(other, "past", "save", name="export")
            with contextlib.suppress(distjob.JobTimeout):
                other.begin("past", "modify", wait=0.05)
            stop = threading.Event()
            with ThreadPoolExecutor() as pool:
                pool.submit(worker.run, other, {"export": export}, stop=stop)
                worker.outcome(other, "past", ticket, wait=60)
                stop.set()

        for vm in ("running", "parent", *cleaning):
            tickets[vm] = worker.accept(client, vm, "backup", name="nightly")
        handlers = {"nightly": back_up, "export": export}
        threading.Thread(
            target=lambda: worker.run(client, handlers, attempts=1), daemon=True
        ).start()
        wait_until(lambda: blocked == {"running", "running child", *cleaning})
        wait_until(lambda: client.status("parent").long.progress == distjob.Progress(1, 2, "jobs"))
        return msgspec.to_builtins(
            {
                "outcomes": {vm: worker.outcome(client, vm, one) for vm, one in tickets.items()},
                "steps": {vm: results.decode(held.more) for vm, held in stored.items()},
                "calls": parts.decode(stored["parent"].more),
                "history": client.history("past"),
            }
        )

    def write_starts(self):
        """Leave a pending start of 0.7.0 for each cause, and for each reason not to repeat one."""
        from distjob.hypervisor import kept_off, pending
        from distjob.placement.host import Host

        Host(self.client, "host-b").start(STARTS["moved"], "moved")
        self.client.begin_async(STARTS["held"], "maintenance").detach()
        causes = {"once": pending.ONCE, "saved": pending.SAVED, "unsaved": pending.SAVED}
        with tempfile.TemporaryDirectory() as folder:
            state, files = Path(folder), {}
            for name, vm in STARTS.items():
                start, cause = pending.Start(state, vm), causes.get(name, pending.AUTOSTART)
                (start.admit if name == "admitted" else start.postpone)(cause)
                kept_off.note(state, name, "the store was unreachable")
                for file in state.glob("*/*"):  # in each round, so that the oldest come first
                    files[str(file.relative_to(state))] = file.read_text()
            refusals = {name: pending.Start(state, vm).read() for name, vm in STARTS.items()}
            return {"files": files, "refusals": refusals}

    def write_cleanups(self):
        """Leave jobs of `Service` that use each field which 0.8.0 has added to their steps."""
        sys.path.insert(0, str(Path(distjob.__file__).parents[1] / "tests"))
        from distjob import worker
        from distjob.rules import codec
        from distjob.worker import parts, results
        from support import workers

        client, tickets, blocked = self.client, {}, set()
        stops_in = {
            **dict.fromkeys(("finishing", "rolling back", "aborted"), "thaw"),
            **dict.fromkeys(REPLICAS["delegating"], "purge"),
            "rolled back": "log",
            "stopping": "stop",
            "skipping": "start",
            "polling": "start",
        }
        aborted_in = {
            "aborted": "copy",
            "delegating": "copy",
            "skipping": "stop",
            "polling": "start",
        }
        errors = {
            ("rolling back", "copy"): subprocess.CalledProcessError(1, "cp", stderr=b"full \xff"),
            ("rolled back", "copy"): worker.JobFailed("the pool is full"),
            ("aborted", "copy"): worker.JobFailed("the copy was stopped"),
            ("delegating", "copy"): worker.JobFailed("the copy was stopped"),
            ("frozen", "thaw"): worker.JobFailed("the agent does not answer"),
            ("failed replica", "purge"): worker.JobFailed("the image is in use"),
        }

        def work(job, name):
            tickets[job.vm] = job.accepted.ticket
            if aborted_in.get(job.vm) == name:
                client.abort(job.vm, reason="a mistake")
                job.wait_abort()
            if stops_in.get(job.vm) == name:
                blocked.add(job.vm)
                threading.Event().wait()
            if (job.vm, name) in errors:
                raise errors[job.vm, name]
            if name == "delete" and job.vm in REPLICAS:
                worker.delegate(job, "save", dict.fromkeys(REPLICAS[job.vm]), name="purge")

        def is_given_up(vm):
            return (job := client.status(vm).long).accepted.given_up and job.left

        names = {"stopping": "resize", "skipping": "resize", "polling": "reboot"}
        vms = ["finishing", "rolling back", "rolled back", "aborted", "frozen", *REPLICAS, *names]
        for vm in vms:
            worker.accept(client, vm, "maintenance", name=names.get(vm, "nightly"))
        handlers = Service(workers, work).handlers()
        workers.Worker("blocking", self.settings, handlers, attempts=1, concurrency=20)
        wait_until(lambda: blocked == stops_in.keys())
        wait_until(lambda: is_given_up("frozen") and is_given_up("undeleted"))
        wait_until(lambda: client.status("delegating").long.progress)

        self.open_store()
        stored = {vm: self.store.read(vm) for vm in vms}
        more = {
            vm: codec.decode(vm, one.version, one.value).async_.more for vm, one in stored.items()
        }
        return msgspec.to_builtins(
            {
                "outcomes": {vm: worker.outcome(client, vm, one) for vm, one in tickets.items()},
                "steps": {vm: results.decode(more[vm]) for vm in vms},
                "calls": parts.decode(more["delegating"]),
            }
        )

    def write_notes(self):
        """Leave the note of 0.8.0 for a failed start with each cause, and for one without."""
        from distjob.hypervisor import kept_off, pending
        from distjob.placement.host import Host

        Host(self.client, "host-b").start(STARTS["moved"], "moved")
        causes = {
            **dict.fromkeys(("once", "moved"), pending.ONCE),
            **dict.fromkeys(("saved", "unsaved"), pending.SAVED),
            **dict.fromkeys(("autostart", "disabled"), pending.AUTOSTART),
            "held": None,
        }
        with tempfile.TemporaryDirectory() as folder:
            for name, cause in causes.items():
                kept_off.note(state := Path(folder), name, "its disk is missing", cause)
            files = sorted(state.glob("*/*"))
            return {"files": {str(file.relative_to(state)): file.read_text() for file in files}}

    def write_reservations(self):
        """Leave a reservation of 0.9.0 in each state. Return their tickets, fences and status."""
        client = self.client
        tickets = {
            vm: client.reserve(vm, "maintenance", **OPERATION)
            for vm in ("before", "in a step", "aborted")
        }
        tickets["between"] = client.reserve(
            "between",
            "maintenance",
            **OPERATION,
            api="resize",
            mask=["query", "suspend"],
            labels={"memory": "8"},
            limits={"host-a/resizes": 1},
        )
        with Guard(self.guard_path, volatile=True) as guard:
            for number in (1, 2):
                with client.begin_step("between", **OPERATION, step=number) as between:
                    guard.admit("between", between.fence)
                    between.set_phase(f"phase {number}")
                    between.set_progress(number, 3, "steps")
            self.leases.append(running := client.begin_step("in a step", **OPERATION, step=2))
            guard.admit("in a step", running.fence)

        client.begin_step("aborted", **OPERATION, step=1).end()
        client.abort("aborted", reason="a mistake")
        with distjob.connect(self.settings) as other:  # closing it writes its buffered history
            for vm in ("finished", "removed"):
                other.reserve(vm, "maintenance", **OPERATION)
            other.begin_step("finished", **OPERATION, step=4).end()
            other.end_reservation("finished", **OPERATION, last_step=4)
            other.end_reservation("never reserved", **OPERATION, last_step=0)
            other.discard("removed")
        over = ("finished", "never reserved", "removed")
        return msgspec.to_builtins(
            {
                "tickets": tickets,
                "fences": {"between": str(between.fence), "in a step": str(running.fence)},
                "vms": client.list(),
                "resources": client.resources(),
                "histories": {vm: client.history(vm) for vm in over},
            }
        )

    def write_operations(self):
        """Leave an operation of 0.10.0 in each state, without the history setting."""
        from distjob_zookeeper import counters

        counters._MAX_COUNT = 3  # so the steps below replace the node of the VM "open"
        client, over = self.client, ("finished", "removed", "adopted")
        tickets = {vm: client.reserve(vm, "maintenance", **OPERATION) for vm in ("open", *over)}
        fences = []
        with Guard(self.guard_path, volatile=True) as guard:
            for number in (1, 2, 3):
                with client.begin_step("open", **OPERATION, step=number) as lease:
                    guard.admit("open", lease.fence)
                    fences.append(str(lease.fence))
        client.begin_step("finished", **OPERATION, step=4).end()
        client.end_reservation("finished", **OPERATION, last_step=4)
        client.discard("removed")
        client.adopt("adopted", "maintenance", ticket=client.status("adopted").long.ticket).end()
        return msgspec.to_builtins(
            {
                "tickets": tickets,
                "fences": fences,
                "vms": client.list(),
                "histories": {vm: client.history(vm) for vm in tickets},
            }
        )

    def write_failures(self):
        """Leave jobs of `Service.evacuate` after the failure of their second step."""
        sys.path.insert(0, str(Path(distjob.__file__).parents[1] / "tests"))
        from distjob import worker
        from distjob.rules import codec
        from distjob.worker import results
        from support import workers

        client, blocked = self.client, set()

        def work(job, name):
            if name == "log":
                blocked.add(job.vm)
                threading.Event().wait()
            if (job.vm, name) == ("delegated", "move"):
                worker.delegate(job, "save", {"guest": None}, name="purge")
            elif name != "stop":
                raise worker.JobFailed("the pool is full")

        tickets = {
            vm: worker.accept(client, vm, "maintenance", name="evacuate")
            for vm in ("delegated", "decided")
        }
        workers.Worker("blocking", self.settings, Service(workers, work).handlers())
        wait_until(lambda: blocked == tickets.keys())

        self.open_store()
        stored = {vm: self.store.read(vm) for vm in tickets}
        steps = {
            vm: results.decode(codec.decode(vm, one.version, one.value).async_.more)
            for vm, one in stored.items()
        }
        return msgspec.to_builtins({"tickets": tickets, "steps": steps})


class Service:
    """Handlers that one release begins, and a later one continues.

    ``workers`` is the release's `support.workers`. ``work(job, name)`` does the work of each step.
    """

    def __init__(self, workers, work):
        self.workers, self.work = workers, work

    def handlers(self):
        names = "nightly", "resize", "reboot", "purge", "evacuate"
        return {name: getattr(self, name) for name in names}

    def step(self, job, name, **options):
        return self.workers.step(job, name, self.work, job, name, **options)

    async def nightly(self, job):
        await self.step(job, "snapshot")
        try:
            await self.step(job, "freeze")
            try:
                await self.step(job, "copy")
            finally:
                await self.step(job, "thaw", cleanup=True)
        finally:
            await self.step(job, "delete", cleanup=True)
            await self.workers.do(self.work(job, "log"))

    async def resize(self, job):
        await self.step(job, "stop")
        if not job.abort_requested:
            await self.step(job, "resize")
        await self.step(job, "start")

    async def reboot(self, job):
        await self.step(job, "stop")
        for _ in range(150):  # more checks than `replay.EXTRA_CHECKS`
            if job.abort_requested:
                raise distjob.JobFailed("the guest stays off")
        await self.step(job, "start")

    async def purge(self, job):
        await self.workers.do(self.work(job, "purge"))

    async def evacuate(self, job):
        await self.step(job, "stop")
        try:
            await self.step(job, "move")
        finally:
            await self.workers.do(self.work(job, "log"))


class Machine:
    """The files of a host, in a new folder. All its hardware ids consist of the hex ``digit``."""

    def __init__(self, parent, digit):
        self.root = parent / digit
        self.names, self.images = self.root / "etc/libvirt/hooks/distjob.names", self.root / "save"
        for folder in self.names, self.images, self.root / "sys/class/net/eth0/device":
            folder.mkdir(parents=True)
        for name, text in {
            "etc/machine-id": digit * 32,
            "sys/class/dmi/id/product_uuid": uuid.UUID(digit * 32),
            "sys/class/net/eth0/address": ":".join([digit * 2] * 6),
            "sys/class/net/eth0/addr_assign_type": 0,
        }.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(f"{text}\n")

    def host(self, client, name):
        """Return the `Host` of this machine's hook, if its settings have ``name``."""
        from distjob.hypervisor.identity import identify
        from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings
        from distjob.placement.host import Host

        launcher = {"settings": str(SETTINGS_FILE), "lines": f"DISTJOB_HOST={name}"}
        settings = HostSettings({"DISTJOB_HOST": name, **launcher})
        return Host(client, identify(settings, root=self.root), "system")

    def image(self, vm):
        from distjob.hypervisor.saves import Image

        return Image(self.images, vm, vm)

    def save(self, vm):
        """Write and return a managed save. Its size and time, which identify it, are constant."""
        (file := self.images / f"{vm}.save").write_text("memory")
        os.utime(file, (1_700_000_000, 1_700_000_000))
        return self.image(vm)

    def start(self, host, vm):
        """Claim a guest as the hook does at a boot or a restore."""
        self.image(vm).start(host, lambda: host.start(vm, vm))

    def dump(self):
        """Return the files that distjob has written. The record of a name has its own inode."""
        return {
            str(file.relative_to(self.root)): file.read_text().replace(
                f'"inode":{file.stat().st_ino}', '"inode":INODE'
            )
            for file in sorted([*self.names.iterdir(), *self.images.iterdir()])
            if file.suffix != ".save"
        }

    def restore(self, files):
        for name, text in files.items():
            (file := self.root / name).touch()
            file.write_text(text.replace("INODE", str(file.stat().st_ino)))


class AgentHost:
    """The agent of the host "source" or "target", and a process that takes the place of QEMU."""

    def __init__(self, stack, name):
        self.stack, self.name = stack, name
        self.socket = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "agent"
        self.state = self.socket.with_suffix(".state")
        command = ["sh", "-c", "read line", "-incoming" if name == "target" else "-S"]
        self.pid = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE)).pid
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:8]
        started = Path(f"/proc/{self.pid}/stat").read_text().split()[21]
        self.process = f"{boot}_{self.pid}_{started}"  # as in the names of the state files

    def start_agent(self, settings):
        from distjob.hypervisor.agent import Agent
        from distjob.hypervisor.settings import HostSettings

        agent = Agent(
            self.socket,
            self.name,
            lambda: HostSettings({"DISTJOB_HOOK_PATIENCE": "60"}),
            lambda: distjob.connect(settings),
            sys.stderr.write,
        )
        self.stack.callback(agent.close)
        threading.Thread(target=agent.serve, daemon=True).start()

    def call(self, verb, guest, presented=""):
        """Send a request of the lock driver. Return "+" and the state, or "-" and the error."""
        # The releases that understand the driver of 0.5.0 are recorded with its requests.
        is_old = tuple(map(int, distjob.__version__.split(".")[:2])) <= (0, 10)
        protocol = "distjob/1" if is_old else "distjob/2"
        fields = (protocol, verb, GUESTS[guest], str(self.pid), presented, guest, "")
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
            connection.connect(str(self.socket))
            connection.send("\0".join(fields).encode())
            while (reply := connection.recv(4096).decode()) == ".":  # a heartbeat
                pass
        return reply

    def dump_state(self):
        files = sorted(self.state.iterdir())
        return {file.name.replace(self.process, "PROCESS"): file.read_text() for file in files}

    def restore_state(self, files):
        self.state.mkdir(exist_ok=True)
        for name, text in files.items():
            (self.state / name.replace("PROCESS", self.process)).write_text(text)


class DriverHost(AgentHost):
    """A host whose calls pass through the compiled driver of a `support.driver_calls.Caller`."""

    def __init__(self, stack, name, caller):
        super().__init__(stack, name)
        caller.reset()
        self.caller, self.socket, self.state = caller, caller.socket, caller.markers.folder

    def drive(self, call, guest, status, *state):
        """Make libvirt's ``call``, and return the new state. Raise PermissionError if it fails."""
        from support.driver_calls import status_text

        self.caller.status = self.caller.status.with_stem(guest)
        self.caller.save_status(status_text(self.pid, *STATUSES[status]))
        reply = self.caller(call, MARKED[guest], self.pid, *state, name=guest)
        if reply.startswith("-"):
            raise PermissionError(reply[1:])
        return reply[1:]

    def markers(self):
        """Return the text of each guest's marker, as the agent reads it."""
        read = self.caller.markers.read
        return {name: read(f"{vm}_{self.process}").text for name, vm in MARKED.items()}

    def is_settled(self):
        """Return whether the agent has nothing left to tell the store."""
        from distjob.hypervisor.resumes import Copy, is_settled

        read = self.caller.markers.read
        return all(
            is_settled(msgspec.json.decode(file.read_bytes(), type=Copy), read(file.stem))
            for file in self.state.glob("*.json")
        )


def wait_until(condition):
    while not condition():
        time.sleep(0.01)


def write_history(client):
    """Finish requests on the VM "past" with each outcome that a live controller can cause."""
    with client.begin("past", "modify", agent="query", api="resize"):
        with contextlib.suppress(distjob.JobTimeout):
            client.begin("past", "modify", wait=0.05)
        cancel = threading.Event()
        threading.Timer(0.05, cancel.set).start()
        with contextlib.suppress(distjob.JobCancelled):
            client.begin("past", "query", cancel=cancel)
    with contextlib.suppress(OSError), client.begin("past", "modify"):
        raise FileNotFoundError
    with contextlib.suppress(distjob.LeaseLost), client.begin("past", "suspend"):
        client.evict("past", [client.status("past").holders[0].ticket], reason="it hangs")
    with contextlib.suppress(distjob.LeaseLost), client.begin("past", "query", hold=0.2) as lease:
        while not lease.lost:
            time.sleep(0.01)
    client.begin_async("past", "backup").detach()
    client.adopt("past", "backup").detach()
    client.discard("past")


def fence_of(lease, slot):
    """Return the lease's fence as text. 0.1.0 had only tokens."""
    floors = ",".join(f"{name}={lease.token}" for name in ("sync", "agent", "async"))
    return str(getattr(lease, "fence", f"{slot}:{floors}"))


def main():
    controller = Controller(json.loads(sys.argv[1]), sys.argv[2])
    for line in sys.stdin:
        command, *args = line.split()
        try:
            result = getattr(controller, command)(*args)
        except distjob.DistjobError as error:
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
