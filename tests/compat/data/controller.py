"""A controller that the tests run on the source tree of an earlier release.

    python controller.py SETTINGS_JSON GUARD_FILE

It reads one command per line from stdin, and prints each result as one line of JSON. The commands
are the methods of `Controller`. An error is printed as {"error": "TYPE: MESSAGE"}.
"""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from pathlib import Path

import msgspec

import distjob
from distjob.config import load, open_backend
from distjob.fencing import Guard

GUESTS = {"migrating": str(uuid.UUID(int=1)), "switched": str(uuid.UUID(int=2))}
CHILDREN = {"finished child": {"target": "b"}, "running child": {"target": "b"}}


class Controller:
    def __init__(self, settings, guard_path):
        self.settings = load(settings)
        self.guard_path = guard_path
        self.leases = []  # 0.2.0 ends a lease that is garbage-collected
        self.client = self.store = None

    def connect(self):
        self.client = distjob.connect(self.settings)

    def open_store(self):
        """Pass the checks at connect, but open no session, like a controller that lost its own."""
        self.store = open_backend(self.settings)

    def open_session(self):
        ttl = self.settings.session.ttl
        self.client = distjob.Client(self.store, controller=self.settings.controller, ttl=ttl)

    def try_begin(self, vm):
        self.leases.append(self.client.try_begin(vm, "modify"))
        return self.leases[-1] is not None

    def placements(self):
        return {one.name: one.hosts for one in self.client.placements()}

    def release_claim(self, vm, host):
        return self.client.release_claim(vm, host, powered_off=True)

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
        from distjob.placement.host import Host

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
        """Send a request of 0.5.0's lock driver. Return "+" and the state, or "-" and the error."""
        fields = ("distjob/1", verb, GUESTS[guest], str(self.pid), presented, guest, "")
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
        self.state.mkdir()
        for name, text in files.items():
            (self.state / name.replace("PROCESS", self.process)).write_text(text)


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
