"""The handlers of docs/examples/drain, on three hosts with the hook, the driver and sync."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

import distjob
from distjob import worker
from support import guide_worker
from support.cli import invoke
from support.fixtures.stores import settings_of
from support.libvirt_campaign.migration import FULL_SPEED
from support.lock_driver import started_fleet
from support.servers import require_libvirt
from support.wait import until

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(900)]
LIMIT, TTL, TIMEOUT = 2, 8, 240
SLOW = 120
"""The MiB of data in a guest whose migration lasts until the test speeds it up."""


def wait_for(condition):
    until(lambda: condition() or time.sleep(0.2), TIMEOUT)


class Site:
    """The hosts, their guests, and the worker processes."""

    def __init__(self, fleet, observer, jobs, config, start):
        self.fleet, self.observer, self.jobs, self.start = fleet, observer, jobs, start
        self.config, self.libvirt = config, require_libvirt()
        params = {"migrate_uri": "tcp:127.0.0.1", "listen_address": "127.0.0.1", "bandwidth": 1}
        hosts = {host.name: {"uri": host.uri, "params": params} for host in fleet.hosts}
        self.env = os.environ | {"DISTJOB_CONFIG": str(config), "DRAIN_HOSTS": json.dumps(hosts)}
        self.env["GUEST_DEFINITIONS"] = str(fleet.folder)
        self.names, self.workers = {}, []

    def boot(self, host, **options):
        """Start a new guest, which only ``host`` has defined, and return its UUID."""
        name = f"web-{len(self.names)}"
        vm = self.fleet.define(name, self.observer, **options)
        self.names[vm] = name
        for other in set(self.fleet.hosts) - {host}:
            other.conn.lookupByUUIDString(vm).undefine()
        guest = host.conn.lookupByUUIDString(vm)
        (self.fleet.folder / f"{vm}.xml").write_text(guest.XMLDesc())
        guest.create()
        return vm

    def guests(self, host):
        active = host.conn.listAllDomains(self.libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
        return {guest.UUIDString() for guest in active}

    def copying(self, host):
        found = set()
        for vm in self.guests(host):
            with suppress(self.libvirt.libvirtError):  # it has just left
                if host.conn.lookupByUUIDString(vm).jobStats().get("data_processed"):
                    found.add(vm)
        return found

    def speed_up(self, host, *vms):
        for vm in vms or self.copying(host):
            with suppress(self.libvirt.libvirtError):
                host.conn.lookupByUUIDString(vm).migrateSetMaxSpeed(FULL_SPEED)

    def add_worker(self, *arguments, **options):
        command = [sys.executable, "-P", guide_worker.__file__, *arguments]
        self.workers.append(self.start(command, env=self.env, **options))
        return self.workers[-1]

    def replace_owner(self, vm, how):
        """Wait until a worker has the job on ``vm``, end that worker, and start another."""
        owners = []

        def has_owner():
            job = self.jobs.status(vm).long
            owners.extend(one for one in self.workers if not job.left and one.pid == job.pid)
            return owners

        wait_for(has_owner)
        owners[0].send_signal(how)
        assert owners[0].wait(TIMEOUT) == (0 if how is signal.SIGTERM else -how)
        self.workers.remove(owners[0])
        self.add_worker()

    def kill_workers(self):
        for process in self.workers:
            process.kill()
            process.wait()

    def accept(self, name, host, target):
        """Accept a job on a host, and return the host's name with the ticket."""
        options = {"name": name, "labels": {"target": target.name}}
        return host.name, worker.accept(self.jobs, host.name, "maintenance", **options)

    def tickets(self, vms):
        def accepted(vm):  # a job shows its acceptance only after its first detach
            return (job := self.jobs.status(vm).long) and job.accepted

        wait_for(lambda: all(map(accepted, vms)))
        return {vm: accepted(vm).ticket for vm in vms}

    def finish(self, job, *sources):
        """Return the job's outcome. Meanwhile, speed up the migrations from ``sources``."""

        def is_over():
            for host in sources:
                self.speed_up(host)
            return worker.outcome(self.jobs, *job).state not in ("waiting", "running")

        wait_for(is_over)
        return worker.outcome(self.jobs, *job)

    def done(self, tickets):
        return {job[0] for job in tickets.items() if self.finish(job).state == "done"}

    @contextmanager
    def powered_off(self, host):
        with self.fleet.powered_off(host, self.observer):
            yield
        # The new daemon lists its former guests until it has failed to reconnect to them.
        wait_for(lambda: not self.guests(host))

    @contextmanager
    def syncing(self):
        over = threading.Event()

        def sync():
            while not over.wait(5):
                for host in self.fleet.hosts:
                    assert "Traceback" not in host.sync().stderr

        with ThreadPoolExecutor() as pool:
            timer = pool.submit(sync)
            try:
                yield
            finally:
                over.set()
        timer.result()

    def check_guests(self, expected):
        """Check that libvirt, QEMU and the store have each guest on the expected host only."""
        assert {host: vms for host in self.fleet.hosts if (vms := self.guests(host))} == expected
        hosts = {vm: [host.name] for host, vms in expected.items() for vm in vms}
        wait_for(lambda: {vm: self.observer.running(n) for vm, n in self.names.items()} == hosts)
        wait_for(lambda: {one.vm: list(one.hosts) for one in self.jobs.placements()} == hosts)
        assert self.observer.second_copies() + self.observer.outdated_runs() == []
        wait_for(lambda: not self.jobs.list() and not self.jobs.resources())

    def runs(self):
        """Count the QEMU processes in which each guest has run."""
        counts = Counter(process.guest for process in self.observer.processes if process.runs)
        return {vm: counts[name] for vm, name in self.names.items()}


@pytest.fixture(scope="module")
def fleet():
    with started_fleet(3) as fleet:
        yield fleet


@pytest.fixture
def site(request, fleet, redis_server, tmp_path, fresh_namespace, start):
    store = settings_of("redis", request, tmp_path, fresh_namespace)
    store |= {"history": True, "limits": {"*/out": LIMIT, "*/in": LIMIT}, "session": {"ttl": 120}}
    (config := tmp_path / "distjob.json").write_text(json.dumps(store | {"session": {"ttl": TTL}}))
    with ExitStack() as stack:
        jobs = stack.enter_context(distjob.connect(store))
        fleet.use_store(store)
        fleet.use_driver(*fleet.hosts)
        site = Site(fleet, stack.enter_context(fleet.observed()), jobs, config, start)
        stack.callback(site.kill_workers)
        yield site


def test_rolling_maintenance_survives_stops_kills_and_a_dead_host(site):
    a, b, c = site.fleet.hosts
    guests, last = {site.boot(a, ballast=SLOW) for _ in range(LIMIT + 2)}, site.boot(c)
    site.add_worker()
    site.add_worker()
    with site.syncing():
        first = site.accept("drain", a, b)
        moves = site.tickets(guests)
        wait_for(lambda: len(site.copying(a)) == LIMIT)
        site.replace_owner(a.name, signal.SIGTERM)
        site.replace_owner(site.copying(a).pop(), signal.SIGKILL)
        assert site.finish(first, a).state == "done"
        assert (site.guests(a), site.guests(b), site.done(moves)) == (set(), guests, guests)
        with site.powered_off(a):
            pass  # the reboot
        assert a.sync().returncode == 0

        # Host b dies when one guest has left, two are being copied, and one waits for a permit.
        second = site.accept("drain", b, a)
        moves = site.tickets(guests)
        wait_for(lambda: len(site.copying(b)) == LIMIT)
        site.replace_owner(moved := site.copying(b).pop(), signal.SIGTERM)
        site.speed_up(b, moved)
        wait_for(lambda: len(site.copying(b) - {moved}) == LIMIT)
        with site.powered_off(b):
            site.jobs.abort(b.name, ticket=second[1])
            assert site.finish(second).state == "aborted"
            wait_for(lambda: site.guests(a) == {moved})
            assert site.done(moves) == {moved}
            with site.jobs.acquire(f"{c.name}/in", limit=1):  # no restart can begin
                recovery = site.accept("recover", b, c)
                wait_for(lambda: site.jobs.resource(f"{c.name}/in").waiters)
                site.replace_owner(b.name, signal.SIGKILL)
            assert site.finish(recovery).state == "done"
            assert site.guests(c) == guests - {moved} | {last}

        third = site.accept("drain", c, b)
        site.replace_owner(c.name, signal.SIGTERM)
        assert site.finish(third, c).state == "done"

    site.check_guests({a: {moved}, b: guests - {moved} | {last}})
    assert site.runs() == dict.fromkeys(guests, 4) | {moved: 3, last: 2}
    states = [site.finish(job).state for job in (first, second, recovery, third)]
    assert (states, site.done(moves)) == (["done", "aborted", "done", "done"], {moved})
    assert [host.sync().returncode for host in (a, b, c)] == [0, 0, 0]


def test_draining_host_is_no_target_and_a_new_guest_fails_its_drain(site):
    a, b, c = site.fleet.hosts
    leaving, refused = site.boot(a), site.boot(c)
    site.add_worker()
    with site.jobs.acquire(f"{a.name}/out"):
        drain = site.accept("drain", a, b)
        site.tickets([leaving])
        outcome = site.finish(site.accept("drain", c, a))
        assert outcome.state == "failed"
        assert site.names[refused] in outcome.reason
        assert "under maintenance" in outcome.reason
        new = site.boot(a)
    assert "new guests" in site.finish(drain).reason
    site.check_guests({a: {new}, b: {leaving}, c: {refused}})


def test_drain_waits_for_a_guest_that_is_about_to_arrive(site):
    a, b, _ = site.fleet.hosts
    site.add_worker()
    with site.jobs.acquire(f"{a.name}/in", shared=True):
        cancelled = site.accept("drain", a, b)
        wait_for(lambda: worker.outcome(site.jobs, *cancelled).state != "waiting")
        assert worker.outcome(site.jobs, *cancelled, wait=2).state != "done"
        site.jobs.abort(a.name)
        assert site.finish(cancelled).state == "aborted"
        drain = site.accept("drain", a, b)
        vm = site.boot(a)
    assert site.finish(drain).state == "done"
    site.check_guests({b: {vm}})


def test_recovery_starts_each_guest_once_despite_a_crash_at_every_line(site):
    a, b, _ = site.fleet.hosts
    guests = {site.boot(a), site.boot(a)}
    process = site.add_worker("crash", stdout=subprocess.PIPE, text=True)
    with site.powered_off(a):
        assert site.finish(site.accept("recover", a, b)).state == "done"
        assert site.guests(b) == guests
    site.check_guests({b: guests})
    assert site.runs() == dict.fromkeys(guests, 2)
    process.kill()
    lines = Counter(recover=4, free_guests=4, restart=6, release=2, start=3)
    assert Counter(process.communicate()[0].split()) >= lines


def test_recovery_to_a_host_on_hold_fails_and_can_be_repeated(site):
    a, b, c = site.fleet.hosts
    vm = site.boot(a)
    site.add_worker()
    with site.powered_off(a), site.jobs.begin_async(b.name, "maintenance"):
        assert site.finish(site.accept("recover", a, b)).state == "failed"
        assert site.finish(site.accept("recover", a, c)).state == "done"
    site.check_guests({c: {vm}})


@pytest.mark.parametrize("is_paused", [False, True], ids=["running", "paused"])
def test_recovery_of_a_dead_target_leaves_the_guest_on_its_source(site, is_paused):
    a, b, c = site.fleet.hosts
    guest = a.conn.lookupByUUIDString(vm := site.boot(a, ballast=SLOW))
    site.add_worker()
    drain = site.accept("drain", a, b)
    wait_for(lambda: site.copying(a))
    with site.powered_off(b):
        assert site.finish(drain).state == "failed"
        if is_paused:
            guest.suspend()
        assert site.jobs.placement(vm).hosts == (a.name, b.name)
        outcome = site.finish(site.accept("recover", b, c))
        assert outcome.state == ("failed" if is_paused else "done")
    if is_paused:
        assert "check the copy on host-a" in outcome.reason
        guest.resume()
    site.check_guests({a: {vm}})


@pytest.fixture
def resize(site):
    """Provide a running guest, and its accepted resize to 12 MiB."""
    vm = site.boot(host := site.fleet.hosts[0])
    wait_for(lambda: site.runs() == {vm: 1})
    labels = {"host": host.name, "KiB": "12288"}
    ticket = worker.accept(site.jobs, vm, "maintenance", name="resize", labels=labels)
    return host.conn.lookupByUUIDString(vm), (vm, ticket)


def check_resized(site, guest, job):
    assert site.finish(job).state == "done"
    assert ">12288</currentMemory>" in guest.XMLDesc(site.libvirt.VIR_DOMAIN_XML_INACTIVE)
    check_restarted_once(site, job[0])


def check_restarted_once(site, vm):
    site.check_guests({site.fleet.hosts[0]: {vm}})
    assert site.runs() == {vm: 2}


def test_resize_restarts_its_guest_once_despite_a_crash_at_every_line(site, resize):
    process = site.add_worker("crash", stdout=subprocess.PIPE, text=True)
    check_resized(site, *resize)
    process.kill()
    assert Counter(process.communicate()[0].split()) == Counter(resize=10, memory_of=2, power_off=2)


def test_resize_that_libvirt_refuses_fails_and_starts_the_guest_again(site, resize):
    guest, job = resize
    maximum = site.libvirt.VIR_DOMAIN_AFFECT_CONFIG | site.libvirt.VIR_DOMAIN_MEM_MAXIMUM
    guest.setMemoryFlags(8192, maximum)
    site.add_worker()
    outcome = site.finish(job)
    assert (outcome.state, outcome.error) == ("failed", "libvirtError")
    check_restarted_once(site, job[0])


def test_resize_that_was_given_up_continues_after_distjob_retry(site, resize):
    guest, job = resize
    site.add_worker("crash", "power_off")
    outcome = site.finish(job)
    assert (outcome.state, outcome.status.phase) == ("given up", "stop")
    wait_for(lambda: site.jobs.status(job[0]).long.left)
    site.kill_workers()
    result = invoke("retry", guest.name(), "--config", site.config)
    assert result.exit_code == 0, result.output
    guest.destroy()  # only the stored step now knows that the guest was running
    site.add_worker()
    check_resized(site, guest, job)
