"""The service in docs/examples/drain, on real guests and with real replica processes."""

from __future__ import annotations

import json
import os
import runpy
import signal
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import distjob
from compat.releases import LAST_RELEASE, environment_for
from distjob import worker
from support.fixtures.hosts import guest_xml
from support.fixtures.stores import create_namespace, plain_settings_of
from support.lock_driver import released
from support.servers import free_port, require_libvirt
from support.servers.libvirt import qemu_driver
from support.wait import until
from support.workers import Worker

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(900)]
EXAMPLE = Path(__file__).parents[3] / "docs/examples/drain"
DRAINS = "hosts/host-a/drains"
GUESTS, LIMIT, TTL, TIMEOUT = 12, 2, 8, 240
WAIT_AT_GATE = """
import os, time
open(os.path.expanduser("~/at-gate"), "w").close()
while os.path.exists(os.path.expanduser("~/gate")):
    time.sleep(0.1)
"""


def call(port, method, path, **headers):
    request = Request(f"http://127.0.0.1:{port}/{path}", method=method, headers=headers)
    try:
        response = build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT + 30)
    except HTTPError as error:
        response = error
    with response:
        return response.status, json.load(response)


def answers(port):
    with suppress(URLError, ConnectionError):
        return call(port, "GET", "vms/none")[0] == 200
    return False


class Fleet:
    """Guests on host A that take a minute each to migrate, and the replicas that move them."""

    def __init__(self, hosts, config, start, jobs):
        (self.a, self.b), self.start, self.jobs = hosts, start, jobs
        self.libvirt = require_libvirt()
        params = {"migrate_uri": "tcp:127.0.0.1", "listen_address": "127.0.0.1", "bandwidth": 1}
        uris = {host.name: {"uri": host.uri, "params": params} for host in hosts}
        self.env = os.environ | {"DISTJOB_CONFIG": str(config), "DRAIN_HOSTS": json.dumps(uris)}
        self.replicas, self.most_at_once, self.over = {}, 0, threading.Event()
        ballast, prefix = self.a.ballast(60), os.urandom(2).hex()
        self.guests = [
            self.a.conn.defineXML(guest_xml(f"{prefix}-{number}", ballast=ballast))
            for number in range(GUESTS)
        ]
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda guest: guest.create(), self.guests))

    def add_replicas(self, count, folder=EXAMPLE, **env):
        uvicorn = [sys.executable, "-Pm", "uvicorn", "--app-dir", folder, "service:app"]
        ports = [free_port() for _ in range(count)]
        for port in ports:
            command = [*uvicorn, "--log-level", "warning", "--port", str(port)]
            self.replicas[port] = self.start(command, env=self.env | env)
        until(lambda: all(map(answers, ports)), TIMEOUT)
        return ports

    def stop(self, how, *ports):
        stopped = [self.replicas.pop(port) for port in ports or list(self.replicas)]
        for process in stopped:
            process.send_signal(how)
        for process in stopped:
            process.wait(30)  # a transfer takes longer

    def copying(self):
        found = set()
        for guest in self.guests:
            with suppress(self.libvirt.libvirtError):
                if guest.jobStats().get("data_processed"):
                    found.add(guest)
        return found

    def migrations(self):
        jobs = {one.vm: one.long for one in self.jobs.list() if one.vm != "host-a"}
        return {vm: job for vm, job in jobs.items() if job and job.accepted}

    def wait_for_owners(self):
        """Wait until replicas own the running transfers, and others wait for permits."""

        def is_owned():
            with suppress(distjob.BackendUnavailable):
                live = {process.pid for process in self.replicas.values()}
                owned = {
                    vm for vm, job in self.migrations().items() if job.alive and job.pid in live
                }
                copying = {guest.UUIDString() for guest in self.copying()}
                return len(copying) == LIMIT and copying < owned
            return False

        until(lambda: time.sleep(0.3) or is_owned(), TIMEOUT)

    def hurry(self):
        for guest in self.copying():
            with suppress(self.libvirt.libvirtError):
                guest.migrateSetMaxSpeed(10_000)

    @contextmanager
    def switching_over(self):
        """Hold a migration at the point where the target runs the guest and the source stops it."""
        gate, reached = (self.a.daemon.folder / name for name in ("gate", "at-gate"))
        reached.unlink(missing_ok=True)
        guest = self.copying().pop()
        gate.touch()
        with self.a.other_hook("qemu", "stopped", WAIT_AT_GATE):
            try:
                guest.migrateSetMaxSpeed(10_000)
                until(reached.exists, TIMEOUT)
                yield
            finally:
                gate.unlink()

    def observe(self):
        before = set()
        while not self.over.wait(0.3):
            now = self.copying()  # a guest in two successive passes was copied in between
            self.most_at_once, before = max(self.most_at_once, len(now & before)), now

    def sync_regularly(self):
        while not self.over.wait(10):
            self.a.sync()
            self.b.sync()

    def starts_on_target(self, guest):
        log = self.b.daemon.folder / f"cache/libvirt/qemu/log/{guest.name()}.log"
        return log.read_text().count("starting up libvirt version")


@pytest.fixture(params=["redis", "etcd"])
def fleet(request, hooked_hosts, tmp_path, fresh_namespace, start):
    store = create_namespace(plain_settings_of(request.param, request, tmp_path, fresh_namespace))
    store |= {"history": True, "limits": {"*/out": LIMIT, "*/in": LIMIT}}
    (config := tmp_path / "distjob.json").write_text(json.dumps(store | {"session": {"ttl": TTL}}))
    with ExitStack() as stack:
        for host in hooked_hosts:
            host.configure(store, DISTJOB_HOOK_MIGRATION_TIMEOUT="120")
            stack.callback(host.remove_guests)
        fleet = Fleet(hooked_hosts, config, start, stack.enter_context(distjob.connect(store)))
        fleet.store = request.getfixturevalue(f"{request.param}_server")
        pool = stack.enter_context(ThreadPoolExecutor())
        tasks = [pool.submit(fleet.observe), pool.submit(fleet.sync_regularly)]
        stack.callback(fleet.stop, signal.SIGKILL)
        stack.callback(fleet.over.set)
        yield fleet
    for task in tasks:
        task.result()


def test_drain_survives_deploys_crashes_syncs_and_a_frozen_store(fleet):
    first, second = fleet.add_replicas(2)
    status, body = call(first, "POST", f"{DRAINS}?target=host-b")
    assert status == 202
    until(lambda: len(fleet.migrations()) == GUESTS, TIMEOUT)
    tickets = {vm: job.accepted.ticket for vm, job in fleet.migrations().items()}

    fleet.wait_for_owners()
    fleet.stop(signal.SIGTERM, first)
    fleet.wait_for_owners()
    fleet.add_replicas(1)
    fleet.stop(signal.SIGKILL, second)
    fleet.wait_for_owners()

    for how in (signal.SIGTERM, signal.SIGKILL):
        with fleet.switching_over():
            unfinished = fleet.migrations().keys()
            fleet.stop(how)
        until(
            lambda: all(job.left or not job.alive for job in fleet.migrations().values()), TIMEOUT
        )
        for _ in range(2 if how is signal.SIGKILL else 0):
            for host in (fleet.a, fleet.b):
                result = host.sync()
                assert result.returncode == 0, result.stdout + result.stderr
        assert fleet.migrations().keys() == unfinished
        port, _ = fleet.add_replicas(2)
        fleet.wait_for_owners()

    fleet.store.pause()
    try:
        time.sleep(1.5 * TTL)
    finally:
        fleet.store.resume()
    fleet.wait_for_owners()

    def state():
        fleet.hurry()
        return call(port, "GET", f"{DRAINS}/{body['ticket']}?wait=0.5")[1]["state"]

    until(lambda: state() not in ("waiting", "running"), TIMEOUT)
    assert state() == "done"
    outcomes = [worker.outcome(fleet.jobs, *each, wait=TIMEOUT).state for each in tickets.items()]
    assert outcomes == ["done"] * GUESTS
    assert (fleet.a.conn.listAllDomains(), fleet.b.conn.numOfDomains()) == ([], GUESTS)
    assert [fleet.starts_on_target(guest) for guest in fleet.guests] == [1] * GUESTS
    assert fleet.most_at_once == LIMIT
    assert {one.hosts for one in fleet.jobs.placements()} == {("host-b",)}


@pytest.mark.parametrize("fleet", ["redis"], indirect=True)
def test_drain_of_the_last_release_continues_on_this_library_and_in_this_example(fleet, tmp_path):
    (root := tmp_path / "release").mkdir()
    (release := released(LAST_RELEASE.version)).check_out(root)
    for name, text in release.examples()["drain"].items():
        (tmp_path / name).write_text(text)
    [port] = fleet.add_replicas(1, tmp_path, PYTHONPATH=environment_for(root)["PYTHONPATH"])
    ticket = call(port, "POST", f"{DRAINS}?target=host-b")[1]["ticket"]
    for folder in (tmp_path, EXAMPLE):
        fleet.wait_for_owners()
        with fleet.switching_over():
            fleet.stop(signal.SIGTERM)
        fleet.add_replicas(1, folder)

    def state():
        fleet.hurry()
        return worker.outcome(fleet.jobs, "host-a", ticket, wait=0.5).state

    until(lambda: state() not in ("waiting", "running"), TIMEOUT)
    assert (state(), fleet.a.conn.listAllDomains()) == ("done", [])
    assert [fleet.starts_on_target(guest) for guest in fleet.guests] == [1] * GUESTS


@pytest.fixture(
    params=[None, pytest.param(LAST_RELEASE, marks=pytest.mark.third_tier)],
    ids=lambda r: r.version if r else "current",
)
def example_folder(request, tmp_path):
    """Provide the example of the docs, and that of the last release."""
    if request.param is None:
        return EXAMPLE
    for name, text in request.param.examples()["drain"].items():
        (tmp_path / name).write_text(text)
    return tmp_path


def test_one_command_starts_a_service_that_refuses_shows_progress_and_cancels(
    start, example_folder
):
    qemu_driver()
    first, second = ports = free_port(), free_port()
    example = start([sys.executable, example_folder / "run.py", *map(str, ports)])
    try:
        until(lambda: example.poll() is not None or all(map(answers, ports)), TIMEOUT)
        path, key = f"{DRAINS}?target=host-b", {"Idempotency-Key": "1"}
        status, body = call(first, "POST", path, **key)
        assert (status, body) == (202, call(second, "POST", path, **key)[1])
        status, refusal = call(second, "POST", path)
        assert (status, "async maintenance" in json.dumps(refusal)) == (409, True)
        assert call(second, "POST", f"{DRAINS}?target=nowhere")[0] == 400
        drain = f"{DRAINS}/{body['ticket']}"

        def arrived():
            progress = call(second, "GET", f"{drain}?wait=0.5")[1]["status"]["progress"]
            return progress and progress["done"]

        until(arrived, TIMEOUT)
        assert call(first, "DELETE", drain)[0] == 202
        assert call(second, "GET", f"{drain}?wait={TIMEOUT}")[1]["state"] == "aborted"
        drain = f"{DRAINS}/{call(first, 'POST', path)[1]['ticket']}"
        assert call(second, "GET", f"{drain}?wait={TIMEOUT}")[1]["state"] == "done"
    finally:
        example.send_signal(signal.SIGINT)
        code = example.wait(TIMEOUT)
    assert (code, any(map(answers, ports))) == (0, False)


@pytest.mark.second_tier
def test_service_accepts_a_drain_once_and_shows_its_end(start, tmp_path):
    require_libvirt()
    (empty := tmp_path / "host.xml").write_text("<node/>")
    hosts = {name: {"uri": f"test://{empty}"} for name in ("host-a", "host-b")}
    settings = {"sqlite": {"path": str(tmp_path / "jobs.db")}, "history": True}
    (config := tmp_path / "distjob.yaml").write_text(json.dumps(settings))
    env = os.environ | {"DRAIN_HOSTS": json.dumps(hosts), "DISTJOB_CONFIG": str(config)}
    port = free_port()
    start([sys.executable, "-m", "uvicorn", "service:app", f"--port={port}"], cwd=EXAMPLE, env=env)
    until(lambda: answers(port), TIMEOUT)
    path, key = f"{DRAINS}?target=host-b", {"Idempotency-Key": "1"}
    status, body = call(port, "POST", path, **key)
    assert (status, body) == (202, call(port, "POST", path, **key)[1])
    assert call(port, "POST", f"{DRAINS}?target=nowhere")[0] == 400
    assert call(port, "GET", f"{DRAINS}/{body['ticket']}?wait={TIMEOUT}")[1]["state"] == "done"


@pytest.mark.second_tier
def test_migration_is_done_if_its_guest_has_left_while_it_waited(
    monkeypatch, fresh_namespace, example_folder
):
    libvirt = require_libvirt()
    monkeypatch.setattr(libvirt, "registerErrorHandler", lambda *_: None)
    hosts = {name: {"uri": "test:///default"} for name in "ab"}
    monkeypatch.setenv("DRAIN_HOSTS", json.dumps(hosts))
    migrate = partial(runpy.run_path(str(example_folder / "handlers.py"))["migrate"], None)
    handlers = {"migration out": migrate}
    settings = {"backend": "memory", "memory": {"name": fresh_namespace}, "history": True}
    settings["limits"] = {"*/out": LIMIT, "*/in": LIMIT}
    vm, route = str(uuid.uuid4()), {"source": "a", "target": "b"}
    with distjob.connect(settings) as jobs, Worker("asyncio", settings, handlers, attempts=1):
        ticket = worker.accept(jobs, vm, "migration out", labels=route)
        assert worker.outcome(jobs, vm, ticket, wait=TIMEOUT).state == "done"


@pytest.mark.second_tier
def test_service_and_its_handlers_have_at_most_100_lines_of_text():
    text = "".join((EXAMPLE / file).read_text() for file in ("service.py", "handlers.py"))
    assert sum(map(bool, text.splitlines())) <= 100
