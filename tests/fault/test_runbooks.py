"""The runbooks for jobs and for the store free a VM, with real controllers and a real Redis."""

import json
import re
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

import distjob
from distjob import worker
from support.fixtures.stores import create_namespace
from support.plugins.processes import started
from support.production import deployed
from support.runbooks import Terminal, runbook
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.slow_link import SlowLink, slow_replies
from support.wait import until

pytestmark = pytest.mark.timeout(600)

VM = "web-1"
WAIT = 120
CONNECT = """
import os, sys, time, distjob
from distjob import worker
jobs = distjob.connect(sys.argv[1])
"""
HANGS = "with jobs.begin('web-1', 'modify', api='resize'): time.sleep(600)"
WAITS = "jobs.begin('web-1', 'modify', api='attach-disk', wait=600).end()"
BACKS_UP = """
with jobs.begin_async('web-1', 'backup', api='nightly') as job:
    while not job.abort_requested:
        time.sleep(0.05)
"""
WORKS = """
def back_up(job):
    job.set_phase('copying')
    if not os.path.exists(job.labels['pool']):
        raise OSError('the pool is not mounted')
worker.run(jobs, {'backup': back_up}, attempts=1)
"""
FAILS = """
def back_up(job):
    if not os.path.exists('space'):
        raise distjob.JobFailed('the pool is full')
worker.run(jobs, {'backup': back_up})
"""
STEP_HANGS = "with jobs.begin_step('web-1', operation='resize-17', step=2): time.sleep(600)"


class Site:
    """A Redis, a healthy client, and an operator's terminal."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        durable = "--appendonly", "yes", "--appendfsync", "always"
        self.redis = redis_process(process_plan("redis"), folder, *durable)
        stack.callback(self.redis.kill)
        self.redis.wait_until_ready()
        self._settings = {
            "redis": {"url": self.redis.url},
            "namespace": "prod",
            "history": True,
        }
        config = create_namespace(self.config("distjob"))
        self.terminal = Terminal(config)
        _, identity = self.terminal.execute(f"distjob init --config {config} 2>/dev/null")
        self._settings["store_id"] = identity.strip()
        self.jobs = stack.enter_context(distjob.connect(self.config("distjob")))

    def config(self, name, **settings):
        (file := self.folder / f"{name}.yaml").write_text(json.dumps(self._settings | settings))
        return file

    def controller(self, program, name="ctl-a"):
        command = [sys.executable, "-c", CONNECT + program, self.config(name, controller=name)]
        process = started(command, cwd=self.folder, stderr=subprocess.PIPE, text=True)
        return self._stack.enter_context(process)

    def holder(self, program):
        """Start a controller, and return its process and its ticket once it holds the VM."""
        process = self.controller(program)
        until(lambda: self.jobs.status(VM).holders, WAIT)
        return process, self.jobs.status(VM).holders[0].ticket

    def assert_is_blocked(self):
        assert self.jobs.try_begin(VM, "modify") is None

    def assert_is_free(self, book):
        book.check()
        self.jobs.begin(VM, "modify", wait=WAIT).end()


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def words_of_status(book):
    return set(re.findall(r"[\w.-]+", book.run("status")))


def test_locked_vm_is_released_from_a_hold_but_not_from_a_live_holder(site):
    with runbook("A VM is locked", site.terminal) as book:
        assert "is idle" in book.run("status")
        assert site.terminal.execute(f"distjob hold {VM} --config distjob.yaml --reason x")[0] == 0
        status = book.run("status")
        assert "held by a person" in status
        site.assert_is_blocked()
        book.run("discard", TICKET=re.search(r"ticket\s+([\w.]+)", status)[1])
        site.assert_is_free(book)

        _, ticket = site.holder(BACKS_UP)
        book.run("discard", TICKET=ticket, codes=(1,))
        site.assert_is_blocked()


def test_stuck_vm_is_freed_by_a_kill_an_abort_or_an_eviction(site):
    with runbook("A VM is stuck", site.terminal) as book:
        holder, ticket = site.holder(HANGS)
        waiter = site.controller(WAITS, "ctl-b")
        until(lambda: site.jobs.status(VM).waiters, WAIT)
        [waiting] = site.jobs.status(VM).waiters
        assert VM in book.run("ls --sort")
        assert {str(holder.pid), ticket, waiting.ticket} <= words_of_status(book)
        book.run("no longer wanted", WAITER=waiting.ticket)
        assert "no longer wanted" in waiter.communicate(timeout=WAIT)[1]
        book.run("holder hangs", codes=(1,))  # the operator has not set TICKET
        site.assert_is_blocked()
        book.run("kill", PID=holder.pid)
        site.assert_is_free(book)

        holder, ticket = site.holder(BACKS_UP)
        book.run("abort", codes=(2,))
        book.run("abort", TICKET=ticket)
        assert holder.wait(WAIT) == 0
        site.assert_is_free(book)

        holder, ticket = site.holder(HANGS)
        book.run("holder hangs", TICKET=ticket)
        site.assert_is_free(book)
        assert holder.poll() is None


def test_orphan_is_ended_by_an_adoption_or_a_discard(site):
    (script := site.folder / "clean-up.sh").write_text("#!/bin/sh\ntouch cleaned\n")
    script.chmod(0o755)
    with runbook("A job is orphaned", site.terminal) as book:
        for remedy in ("adopt", "discard"):
            owner, ticket = site.holder(BACKS_UP)
            owner.kill()
            until(lambda: site.jobs.status(VM).long.left == "orphaned", WAIT)
            assert VM in book.run("ls --orphans")
            assert ticket in words_of_status(book)
            book.run(remedy, codes=(2,))  # the operator has not set TICKET
            site.assert_is_blocked()
            book.run(remedy, TICKET=ticket)
            site.assert_is_free(book)
        assert (site.folder / "cleaned").exists()


def test_given_up_job_is_retried_or_discarded(site):
    def give_up(pool):
        ticket = worker.accept(site.jobs, VM, "backup", labels={"pool": pool})
        until(lambda: worker.outcome(site.jobs, VM, ticket).state == "given up", WAIT)
        site.assert_is_blocked()
        assert ticket in words_of_status(book)
        return ticket

    site.controller(WORKS)
    with runbook("A job is given up", site.terminal) as book:
        ticket = give_up("cold")
        (site.folder / "cold").mkdir()
        book.run("retry", TICKET=ticket)
        site.assert_is_free(book)
        assert worker.outcome(site.jobs, VM, ticket, wait=WAIT).state == "done"

        book.run("discard", TICKET=give_up("lost"))
        site.assert_is_free(book)


def test_failed_job_is_found_in_the_log_and_the_history_and_requested_again(site):
    def request(key):
        ticket = worker.accept(site.jobs, VM, "backup", key=key)
        return worker.outcome(site.jobs, VM, ticket, wait=WAIT).state

    process = site.controller(FAILS)
    with runbook("A job has failed", site.terminal) as book:
        assert request("first") == "failed"
        assert VM in next(line for line in process.stderr if "has failed" in line)
        book.run("history")
        (site.folder / "space").touch()
        assert (request("first"), request("second")) == ("failed", "done")
        site.assert_is_free(book)


def test_abandoned_reservation_is_found_among_many_jobs_and_repaired_or_discarded(site):
    def find():
        lines = [line.split("\t") for line in book.run("distjob ls").splitlines()]
        assert {vm for _, vm, *_ in lines}.isdisjoint({"busy", "in-step"})
        return lines[0][1:]

    (script := site.folder / "repair.sh").write_text("#!/bin/sh\ntest -e repairable\n")
    script.chmod(0o755)
    with runbook("A reservation is abandoned", site.terminal) as book:
        ticket = site.jobs.reserve(VM, "maintenance", operation="resize-17")
        step = site.controller(STEP_HANGS)
        until(lambda: site.jobs.status(VM).long.reservation.step == 2, WAIT)
        step.kill()
        until(lambda: site.jobs.status(VM).long.left, WAIT)
        site.jobs.sweep()  # a later sweep would restart the time without an owner
        for vm in ("in-step", *(f"db-{number}" for number in range(30))):
            site.jobs.reserve(vm, "maintenance", operation=f"move {vm}")
        with (
            site.jobs.begin("busy", "modify"),
            site.jobs.begin_step("in-step", operation="move in-step", step=1),
        ):
            assert find() == [VM, "resize-17", "2", ticket]
        book.run("adopt", TICKET=ticket, codes=(1,))  # the repair fails
        site.assert_is_blocked()
        book.run("discard", codes=(2,))  # the operator has not set TICKET
        book.run("discard", TICKET=ticket)
        site.assert_is_free(book)

        (site.folder / "repairable").touch()
        book.run("adopt", TICKET=site.jobs.reserve(VM, "maintenance", operation="resize-18"))
        site.assert_is_free(book)
        for operation in "resize-17", "resize-18":
            with pytest.raises(distjob.StepRefused) as refusal:
                site.jobs.begin_step(VM, operation=operation, step=3)
            assert refusal.value.reason == "removed"


def test_lease_of_a_paused_controller_is_found_in_the_history(site):
    holder, _ = site.holder(HANGS)
    holder.send_signal(signal.SIGSTOP)
    assert site.controller(WAITS + "; jobs.close()", "ctl-b").wait(WAIT) == 0
    with runbook("A lease was lost", site.terminal) as book:
        assert "lost" in book.run("history")
        assert "pinned by store_id" in book.run("doctor")


def test_emptied_store_grants_jobs_after_init(site):
    site.jobs.close()
    site.redis.cli("flushall")
    with runbook("The store has lost data", site.terminal) as book:
        assert site.redis.address in book.run("distjob ls", codes=(78,))
        book.run("echo ok", codes=(78,))
        book.run("init")
        book.run("hold")
        book.check()
        with distjob.connect(site.config("distjob")) as jobs:
            jobs.begin("web-2", "modify", wait=WAIT).end()
            assert jobs.try_begin(VM, "modify") is None


def test_vm_of_a_lost_reservation_is_protected_by_the_hold(site):
    site.jobs.reserve(VM, "maintenance", operation="resize-17")
    site.jobs.begin_step(VM, operation="resize-17", step=1).end()
    site.jobs.close()
    site.redis.cli("flushall")
    with runbook("The store has lost data", site.terminal) as book:
        book.run("distjob ls", codes=(78,))
        book.run("init")
        book.run("hold")
        book.check()
    with distjob.connect(site.config("distjob")) as jobs:
        for step in 2, 4:  # the next step, and the rollback
            with pytest.raises(distjob.StepRefused) as refusal:
                jobs.begin_step(VM, operation="resize-17", step=step)
            assert refusal.value.reason == "unknown"
        with pytest.raises(distjob.JobTimeout):
            jobs.reserve(VM, "maintenance", operation="resize-17", wait=0)
    assert (
        "held by a person" in site.terminal.execute(f"distjob status {VM} --config distjob.yaml")[1]
    )


def test_doctor_reports_the_round_trip_of_a_slow_store(site):
    with SlowLink(site.redis.address) as link, slow_replies([link], 0.2):
        config = site.config("slow", redis={"url": f"redis://{link.address}"})
        _, output = site.terminal.execute(f"distjob doctor --config {config}")
    assert float(re.search(r"round trip: median (\S+) ms", output)[1]) >= 200


def test_controller_continues_after_the_stopped_servers_are_started(tmp_path):
    with (
        deployed("redis", tmp_path) as site,
        runbook("The store is down or slow", Terminal(site.config)) as book,
        distjob.connect(site.config) as jobs,
    ):
        site.on_each_server("docker compose kill")
        book.run("doctor", codes=(1, 75))
        site.on_each_server(book.block("compose ps"))
        site.on_each_server(book.block("compose up"))
        until(lambda: book.run("echo ok", codes=(0, 70, 75)).endswith("ok\n"), WAIT)
        jobs.begin(VM, "modify", wait=WAIT).end()
