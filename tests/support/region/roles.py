"""The programs of a region. Each runs in a process of its own, until that is killed."""

from __future__ import annotations

import asyncio
import itertools
import logging
import multiprocessing
import os
import time
from pathlib import Path

import distjob
from distjob import aio
from distjob._util import clock
from distjob.bench.fleet import GUESTS_PER_HOST, add_guests, guest
from distjob.config import load
from distjob.hooks import SessionLost
from distjob.placement.host import Host
from distjob.worker import aio as worker
from support.libvirt import DOMAIN

PROCESSES = multiprocessing.get_context("spawn")
SYNC_INTERVAL = 60.0
LABELS = {"name": "guest-12345", "source": "host-123", "target": "host-456"}
NICENESS = 10
"""Syncs and workers would have their own machines, so the server gets the CPU before them."""


class Counts:
    """Counters that all processes share."""

    def __init__(self) -> None:
        self._values = {name: PROCESSES.Value("i") for name in ("ready", "syncs", "failed", "lost")}

    def __getitem__(self, name: str) -> int:
        return self._values[name].value

    def add(self, name: str) -> None:
        with self._values[name].get_lock():
            self._values[name].value += 1

    def count_loss(self, event: object) -> None:
        if isinstance(event, SessionLost) and event.how != "closed":
            self.add("lost")
            if self["lost"] % 100 == 1:
                print(time.strftime("%X"), f"loss {self['lost']}: {event.why}", flush=True)


def run(role, *arguments) -> None:
    logging.getLogger("distjob").setLevel(logging.ERROR)
    if coroutine := role(*arguments):
        asyncio.run(coroutine)


async def fill(settings, counts: Counts, hosts: range) -> None:
    """Store the guests of ``hosts``, and accept a backup for one guest of each."""
    settings = load(settings | {"session": {"ttl": 40}})
    guests = range(hosts.start * GUESTS_PER_HOST, hosts.stop * GUESTS_PER_HOST)
    await add_guests(settings, guests)
    async with aio.connect(settings) as jobs:
        for number in guests[::GUESTS_PER_HOST]:
            await worker.accept(jobs, guest(number).vm, "backup", labels=LABELS)
    counts.add("ready")


async def sessions(settings, counts: Counts, hosts: range) -> None:
    """Keep a client for each host, as its agent does. Every tenth one holds a job."""
    clients, leases = [], []
    for host in hosts:
        clients.append(await aio.connect(settings, hooks=[counts.count_loss]))
        if host % 10 == 0:
            leases.append(await clients[-1].begin(guest(host * GUESTS_PER_HOST + 1).vm, "modify"))
    counts.add("ready")
    while True:
        await asyncio.sleep(1)
        for lease in [lease for lease in leases if lease.lost]:
            leases.remove(lease)
            counts.add("lost")


def syncs(settings, counts: Counts, hosts: range, folder: Path) -> None:
    """Do the work of each host's ``sync`` once a minute, with libvirt's test driver."""
    import libvirt

    from distjob.libvirt import Domains
    from distjob.libvirt._long import orphans
    from distjob.libvirt._sync import placement

    os.nice(NICENESS)
    settings, conns = load(settings), {}
    for host in hosts:
        guests = (guest(host * GUESTS_PER_HOST + number) for number in range(GUESTS_PER_HOST))
        domains = "".join(DOMAIN % (one.name, f"<uuid>{one.vm}</uuid>") for one in guests)
        (file := folder / f"host-{host}.xml").write_text(f"<node>{domains}</node>")
        conns[host] = libvirt.open(f"test://{file}")
    counts.add("ready")
    started_at = clock.monotonic()
    for minute, host in ((minute, host) for minute in itertools.count() for host in hosts):
        due = started_at + SYNC_INTERVAL * (minute + host / hosts.stop)
        time.sleep(max(0.0, due - clock.monotonic()))
        try:
            with distjob.connect(settings, hooks=[counts.count_loss]) as jobs:
                report = placement.sync(Host(jobs, f"host-{host}"), conns[host])
                found = orphans.reconcile_host(Domains(jobs)._settings, conns[host])
        except distjob.DistjobError as error:
            print(f"the sync of host-{host} has failed: {error}", flush=True)
            counts.add("failed")
        else:
            assert (report, found) == (placement.SyncReport(), [])
            counts.add("syncs")


async def work(settings, counts: Counts) -> None:
    """Run a worker for another type of job, so that the backups keep waiting."""
    os.nice(NICENESS)
    async with aio.connect(settings, hooks=[counts.count_loss]) as jobs:
        counts.add("ready")
        await worker.run(jobs, {"snapshot": lambda _: asyncio.sleep(0)})
