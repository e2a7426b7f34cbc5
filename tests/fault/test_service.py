"""Run the service in docs/examples/service, and check the guides against it."""

from __future__ import annotations

import asyncio
import json
import os
import re
import runpy
import shlex
import signal
import sqlite3
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from subprocess import PIPE
from urllib.error import HTTPError, URLError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import yaml

import distjob
from distjob.worker import accept, outcome
from support.plugins.isolation import TEST_LIBVIRT
from support.servers import free_port, sql, wait_for
from support.sql_recipes import recipe
from support.workers import Worker

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "docs" / "examples" / "service"
GUIDES = ROOT / "docs" / "howto"
MOVING = [f"vm-{number}" for number in range(1, 8)]
STAYING = "vm-8"
LIMIT = 2
SETUP = """
-- A transfer ends when the test says so.
ALTER TABLE transfers ALTER ends SET DEFAULT now() + '1 hour';
CREATE TABLE resizes (vm text, host text, at timestamptz);
CREATE FUNCTION log_resize() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO resizes VALUES (new.name, new.host, clock_timestamp()); RETURN new; END';
CREATE TRIGGER log_resize AFTER UPDATE OF memory ON vms FOR EACH ROW EXECUTE FUNCTION log_resize();
"""


class Api:
    def __init__(self):
        self.port = free_port()

    def __call__(self, method, path, headers=None):
        """Return the status and the body of a request for /vms/PATH."""
        url = f"http://127.0.0.1:{self.port}/vms/{path}"
        request = Request(url, headers=headers or {}, method=method)
        try:
            response = build_opener(ProxyHandler({})).open(request, timeout=60)
        except HTTPError as error:
            response = error
        with response:
            return response.status, json.load(response)

    def answers(self, status=200):
        with suppress(URLError, ConnectionError):
            return self("GET", STAYING)[0] == status
        return False

    def migrate(self, vm, target):
        """Request a migration until a resize no longer blocks it, and return its ticket."""
        for _ in range(10):
            status, body = self("POST", f"{vm}/migrations?target={target}")
            if status != 409:
                break
        assert status == 202, body
        return body["ticket"]


class Service:
    """The example's processes, which share a Redis and a PostgreSQL of the test."""

    def __init__(self, start, folder, database, jobs):
        self.db, self.jobs, self.api, self.workers = database, jobs, Api(), {}
        self.log, self.refusals = folder / "workers.log", set()
        env = {"PGHOST": "127.0.0.1", "PGPORT": str(database.port), "PGUSER": "test"}
        env |= {"PGDATABASE": database.name, "PYTHONDONTWRITEBYTECODE": "1"}
        self._start = lambda *args, **options: start(
            [sys.executable, *map(str, args)], cwd=folder, env=os.environ | env, **options
        )
        options = ["--app-dir", EXAMPLE, "--port", self.api.port, "--no-access-log"]
        self._start("-m", "uvicorn", "api:app", *options)
        self.add_worker()
        self.add_worker()
        wait_for(self.api.answers, "an answer of the API")

    def add_worker(self):
        with self.log.open("a") as log:
            worker = self._start(EXAMPLE / "worker.py", stdout=PIPE, stderr=log)
        assert worker.stdout.readline() == b"the worker is ready\n"
        self.workers[worker.pid] = worker

    def running(self):
        rows = self.db.query("SELECT vm FROM transfers WHERE ends > clock_timestamp() ORDER BY id")
        assert len(rows) <= LIMIT, "the limit is exceeded"
        return [vm for (vm,) in rows]

    def host(self, vm):
        return self.db.query("SELECT host FROM vms WHERE name = %s", vm)[0][0]

    def wait_for_progress(self, vm):
        """Wait until a live worker reports new progress for ``vm``, and return that worker."""
        seen = {}

        def reported():
            with suppress(distjob.BackendUnavailable):
                job = self.jobs.status(vm).long
                if job.alive and job.pid in self.workers and job.progress:
                    seen["pid"] = job.pid
                    return seen.setdefault(job.ticket, job.progress) != job.progress
            return False

        wait_for(reported, f"progress of {vm}")
        return self.workers[seen["pid"]]

    def oldest(self):
        """Wait until all permits are in use. Return the oldest transfer's VM and its worker."""
        wait_for(lambda: len(self.running()) == LIMIT, "full use of the limit")
        owners = [(vm, self.wait_for_progress(vm)) for vm in self.running()]
        return owners[0]

    def finish(self, vm):
        """Let the transfer of ``vm`` end, once a worker is watching it."""
        self.wait_for_progress(vm)
        assert vm in self.running()
        self.db.query("UPDATE transfers SET ends = now() WHERE vm = %s", vm)
        wait_for(lambda: self.host(vm) == "host-b", f"the arrival of {vm}")

    def freeze_before_the_last_write(self, worker):
        """Freeze ``worker`` while the hypervisor tells it that its transfers are complete.

        When it resumes, its handler writes the new host, unless it is cancelled first.
        """
        polls = (
            "SELECT 1 FROM pg_stat_activity"
            " WHERE wait_event_type = 'Lock' AND starts_with(query, 'SELECT date_part')"
        )
        with self.db.connect() as connection:
            connection.execute("LOCK TABLE transfers")
            wait_for(lambda: len(self.db.query(polls)) == LIMIT, "a poll for each transfer")
            worker.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, worker.pid, os.WSTOPPED | os.WNOWAIT)
            connection.execute("UPDATE transfers SET ends = least(ends, clock_timestamp())")
            connection.execute("ALTER TABLE transfers ALTER ends SET DEFAULT now() + '1 s'")

    @contextmanager
    def resizing(self):
        """Resize every VM again and again. Yield the number of answers by VM and status."""
        answers, stop = {vm: Counter() for vm in [*MOVING, STAYING]}, threading.Event()
        counting = threading.Lock()

        def resize(vm):
            while not stop.wait(0.5):
                status, body = self.api("POST", f"{vm}/resize?add=1")
                self.refusals.add((status, body.get("error")))
                with counting:
                    answers[vm][status] += 1

        with ThreadPoolExecutor(len(answers) + 1) as pool:
            threads = [pool.submit(resize, vm) for vm in [*answers, STAYING]]  # two compete
            try:
                yield answers
            finally:
                stop.set()
        for thread in threads:
            thread.result()


@pytest.fixture
def service(start, tmp_path, redis_server, fresh_namespace):
    limits = yaml.safe_load((EXAMPLE / "distjob.yaml").read_text())["limits"]
    settings = {
        "namespace": fresh_namespace,
        "redis": {"url": redis_server.url},
        "limits": limits,
        "disposable": True,
    }
    settings["history"] = True
    (tmp_path / "distjob.yaml").write_text(json.dumps(settings))
    with sql.postgresql() as server, distjob.connect(settings) as jobs:
        database = server.create()
        database.query((EXAMPLE / "schema.sql").read_text() + SETUP)
        service = Service(start, tmp_path, database, jobs)
        yield service
        print(service.log.read_text())


@pytest.mark.timeout(400)
def test_migrations_survive_a_deploy_a_crash_a_redis_restart_and_a_freeze(service, redis_server):
    api, db = service.api, service.db
    for vm in MOVING:
        api.migrate(vm, "host-b")
    with service.resizing() as answers:
        for number, status in ((signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)):
            vm, worker = service.oldest()
            service.workers.pop(worker.pid).send_signal(number)
            assert worker.wait(60) == status
            job = service.jobs.status(vm).long
            assert number == signal.SIGKILL or job.left == "detached" or job.pid != worker.pid
            service.add_worker()
            service.finish(vm)

        vm, _ = service.oldest()
        redis_server.kill()
        assert api("GET", vm) == (503, {"error": "BackendUnavailable", "jobs": []})
        redis_server.start()
        wait_for(lambda: (503, "JobTimeout") in service.refusals, "a resize during the pause")
        service.finish(vm)

        vm, worker = service.oldest()
        service.freeze_before_the_last_write(worker)
        wait_for(lambda: {*map(service.host, MOVING)} == {"host-b"}, "all arrivals", timeout=90)
        api.migrate(vm, "host-c")
        wait_for(lambda: service.host(vm) == "host-c", "the second migration")
        offset = len(service.log.read_text())
        worker.send_signal(signal.SIGCONT)
        lost = f"VM {vm!r}: the lease of async migration out is lost"
        wait_for(lambda: lost in service.log.read_text()[offset:], "the loss of the lease")
        worker.terminate()
        assert worker.wait(60) == 0  # its handlers have ended, so no write is still to come
        assert service.host(vm) == "host-c", "the frozen worker overwrote a newer host"
        wait_for(lambda: all(counts[200] for counts in answers.values()), "a resize of each VM")

    transfers = db.query("SELECT vm, target, cancelled FROM transfers ORDER BY target, vm")
    assert transfers == [*((name, "host-b", False) for name in MOVING), (vm, "host-c", False)]
    concurrency = """SELECT count(*) FROM transfers a JOIN transfers b USING (source)
        WHERE b.begins <= a.begins AND a.begins < b.ends GROUP BY a.id"""
    assert max(db.query(concurrency)) == (LIMIT,)

    during = "SELECT vm FROM resizes JOIN transfers USING (vm) WHERE at BETWEEN begins AND ends"
    assert db.query(during) == []
    assert db.query("SELECT DISTINCT vm FROM resizes WHERE host = 'host-a'") == [(STAYING,)]
    for name, memory in db.query("SELECT name, memory FROM vms"):
        counts = answers[name]
        assert counts.keys() <= {200, 409, 503, 504}
        assert counts[409] or name == STAYING
        assert counts[200] <= memory - 1024 <= counts[200] + counts[504]
    wait_for(lambda: service.jobs.list() == service.jobs.resources() == [], "an empty store")


@pytest.mark.timeout(400)
def test_cancel_stops_a_waiting_a_running_and_an_orphaned_migration(service):
    api, tickets = service.api, {}
    assert api("POST", "vm-0/resize?add=1")[0] == 404
    for vm in ("vm-1", "vm-2"):
        tickets[vm] = api.migrate(vm, "host-b")
    service.oldest()
    tickets["vm-3"] = api.migrate("vm-3", "host-b")
    wait_for(lambda: service.jobs.resource("host-a/out").waiters, "a wait for a permit")
    status, body = api("POST", "vm-3/resize?add=1")
    assert (status, body["error"]) == (409, "JobTimeout")
    [job] = body["jobs"]
    assert (job["job"], job["phase"]) == ("async migration out", "prepare")
    assert api("GET", "vm-1")[1]["jobs"][0]["phase"] == "copy"

    for vm in ("vm-3", "vm-2", "vm-1"):
        if vm == "vm-1":
            owner = service.wait_for_progress(vm)
            owner.kill()
            owner.wait(60)
        assert api("DELETE", f"{vm}/migrations/{tickets[vm]}")[0] == 202
        service.jobs.wait_idle(vm, wait=60)
        assert api("GET", vm) == (200, {"host": "host-a", "memory": 1024, "idle": True, "jobs": []})
        assert api("GET", f"{vm}/migrations/{tickets[vm]}")[1]["state"] == "aborted"
    transfers = service.db.query("SELECT vm, cancelled FROM transfers ORDER BY vm")
    assert transfers == [("vm-1", True), ("vm-2", True)]

    api.migrate("vm-1", "host-b")
    assert api("DELETE", f"vm-1/migrations/{tickets['vm-1']}")[0] == 409
    service.finish("vm-1")


@pytest.mark.timeout(240)
def test_worker_ends_the_migration_of_a_deleted_vm(service):
    ticket = accept(service.jobs, "vm-0", "migration out", labels={"target": "host-b"})
    assert outcome(service.jobs, "vm-0", ticket, wait=60).reason == "the VM was deleted"
    assert service.db.query("SELECT vm FROM transfers") == []


def test_database_refuses_the_late_write_of_an_earlier_holder(monkeypatch, fresh_namespace):
    fenced = runpy.run_path(str(EXAMPLE / "database.py"))["fenced"]

    async def write(lease, host):
        async with fenced(lease) as db:
            await db.execute("UPDATE vms SET host = %s WHERE name = 'vm-1'", (host,))

    with sql.postgresql() as server, distjob.connect(f"memory://{fresh_namespace}") as jobs:
        database = server.create()
        database.query((EXAMPLE / "schema.sql").read_text())
        env = {"HOST": "127.0.0.1", "PORT": database.port, "USER": "test"}
        for name, value in (env | {"DATABASE": database.name}).items():
            monkeypatch.setenv(f"PG{name}", str(value))
        frozen = jobs.begin_async("vm-1", "migration out")
        frozen.detach()
        with jobs.adopt("vm-1", "migration out") as successor:
            asyncio.run(write(successor, "host-c"))
        with pytest.raises(distjob.StaleToken, match="vm-1 has a newer holder"):
            asyncio.run(write(frozen, "host-b"))
        assert database.query("SELECT host FROM vms WHERE name = 'vm-1'") == [("host-c",)]


@pytest.mark.timeout(240)
def test_command_of_the_guide_starts_the_service_and_ctrl_c_stops_it(start, tmp_path):
    sql.postgresql_program()
    api = Api()
    guide = (ROOT / "docs" / "reference" / "examples.md").read_text()
    [command] = re.findall(r"^pg_virtualenv .*", guide, re.MULTILINE)
    env = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    env |= TEST_LIBVIRT
    env |= {"PGPORT": str(free_port()), "PYTHONDONTWRITEBYTECODE": "1"}
    process = start([*shlex.split(command), str(api.port)], cwd=ROOT, env=env, process_group=0)
    try:
        wait_for(api.answers, "an answer of the API")
        api.migrate("vm-1", "host-b")
        wait_for(lambda: api("GET", "vm-1")[1]["host"] == "host-b", "the migration")
        assert api("POST", "vm-2/resize?add=512") == (200, {"memory": 1536})
    finally:
        os.killpg(process.pid, signal.SIGINT)  # Ctrl-C
        process.wait(60)
    with pytest.raises(ProcessLookupError):
        os.killpg(process.pid, 0)


@pytest.fixture
def api_module(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    yield runpy.run_path(str(EXAMPLE / "api.py"))
    del sys.modules["database"]


def answer(api_module, error):
    response = asyncio.run(api_module["refuse"](None, error))
    return response.status_code, json.loads(response.body)


def test_statuses_of_the_guide_are_those_of_the_example_and_cover_every_error(api_module):
    guide = (GUIDES / "errors.md").read_text()
    rows = re.findall(r"^\| (\d{3}) \|(.*?)\|", guide, re.MULTILINE)
    assert ("503", True) in [(status, "if `paused`" in names) for status, names in rows]
    documented = {
        getattr(distjob, name): int(status)
        for status, names in rows
        for name in re.findall(r"`([A-Z]\w+)`(?! if)", names)
    }
    public = [getattr(distjob.errors, name, None) for name in distjob.__all__]
    assert {*documented, distjob.DistjobError, None} == {*public}
    assert {error: answer(api_module, error(""))[0] for error in documented} == documented
    assert answer(api_module, distjob.JobTimeout("", paused=True))[0] == 503


def test_answer_to_a_full_resource_shows_nothing_of_other_vms(api_module, tmp_path):
    with (
        distjob.connect({"sqlite": {"path": str(tmp_path / "jobs.db")}}) as jobs,
        jobs.begin_async("theirs", "migration out", limits={"host-a/out": 1}),
        pytest.raises(distjob.JobTimeout, match="theirs") as caught,
    ):
        jobs.begin_async("mine", "migration out", limits={"host-a/out": 1}, wait=0)
    assert answer(api_module, caught.value) == (409, {"error": "JobTimeout", "jobs": []})


def test_guide_says_which_jobs_are_granted_during_a_migration(tmp_path):
    guide = (GUIDES / "jobs.md").read_text()
    rows = re.findall(r"\| `(begin\w*)\(vm, \"(.+?)\"\)`.*\| (granted|waits) \|", guide)
    assert len(rows) >= 7
    with (
        distjob.connect({"sqlite": {"path": str(tmp_path / "jobs.db")}}) as jobs,
        jobs.begin_async("vm", "migration out"),
    ):
        for method, job, documented in rows:
            result = "waits"
            with suppress(distjob.JobTimeout), getattr(jobs, method)("vm", job, wait=0):
                result = "granted"
            assert result == documented, job


@pytest.mark.parametrize("call", ["asyncio.run(main())", "distjob.worker.run("])
def test_worker_of_the_guide_runs_a_job_of_its_api_once_and_exits_on_sigterm(call, start, tmp_path):
    guide, python_block = (GUIDES / "workers.md").read_text(), r"(?s)```python\n(.*?)```"
    blocks = re.findall(python_block, guide)
    [program] = [block for block in blocks if call in block]
    (tmp_path / "backups.py").write_text("".join(block for block in blocks if "@router." in block))
    application = re.search(python_block, (GUIDES / "services.md").read_text())[1]
    additions = re.search(r"Add `(import backups)` and `(.+?)`", guide).groups()
    (tmp_path / "web.py").write_text("\n".join([application, *additions]))
    settings = "{sqlite: {path: jobs.db}, history: true, session: {ttl: 120}}"
    (tmp_path / "distjob.yaml").write_text(settings)
    api = Api()
    start([sys.executable, "-m", "uvicorn", "web:app", "--port", str(api.port)], cwd=tmp_path)
    wait_for(lambda: api.answers(404), "an answer of the API")

    def accept_backup(vm):
        status, body = api("POST", f"{vm}/backups?pool=cold", {"Idempotency-Key": "monday"})
        assert status == 202
        return f"{vm}/backups/{body['ticket']}"

    wanted, cancelled = accept_backup("vm-1"), accept_backup("vm-2")
    assert api("POST", "vm-1/backups?pool=cold")[0] == 409
    assert api("DELETE", cancelled)[0] == 202
    worker = start([sys.executable, "-c", program], cwd=tmp_path, stdout=PIPE)
    wait_for(lambda: api("GET", wanted)[1]["state"] == "done", "the backup")
    wait_for(lambda: api("GET", cancelled)[1]["state"] == "aborted", "the abort")
    assert accept_backup("vm-1") == wanted
    worker.terminate()
    assert (worker.stdout.read(), worker.wait()) == (b"copying vm-1 to cold\n", 0)


def test_drain_guide_shows_the_files_of_the_example_and_no_other_code():
    guide = (ROOT / "docs" / "examples" / "drain" / "README.md").read_text()
    included = re.findall(r"\{literalinclude\} (.*)", guide)
    assert included == ["service.py", "service.py", "handlers.py", "recipes.py"]
    assert "```python" not in guide


def test_example_is_short_and_uses_the_sql_recipe():
    code = "".join(file.read_text() for file in EXAMPLE.iterdir() if file.is_file())
    postgresql = recipe("PostgreSQL")
    assert postgresql.create in code
    assert postgresql.upsert in code
    assert code.count("\n") < 250


def test_restore_repeats_the_jobs_of_the_backup_and_forgets_later_ones(tmp_path):
    file, backup, runs = tmp_path / "jobs.db", tmp_path / "backup.db", []
    settings = {"sqlite": {"path": str(file)}, "history": True, "session": {"ttl": 120}}

    async def note(job):
        runs.append(job.vm)

    def finish(vm):
        ticket = accept(jobs, vm, "backup", key="1")
        assert outcome(jobs, vm, ticket, wait=60).state == "done"
        return ticket

    with distjob.connect(settings) as jobs:
        accept(jobs, "early", "backup", key="1")
        with closing(sqlite3.connect(file)) as source, closing(sqlite3.connect(backup)) as copy:
            source.backup(copy)
        with Worker("asyncio", settings, {"backup": note}):
            early, late = finish("early"), finish("late")
    for old in tmp_path.glob("jobs.db*"):
        old.unlink()
    backup.rename(file)
    with distjob.connect(settings) as jobs, Worker("asyncio", settings, {"backup": note}):
        assert outcome(jobs, "early", early, wait=60).state == "done"
        with pytest.raises(distjob.WrongJob):
            outcome(jobs, "late", late)
        finish("late")
    assert runs == ["early", "late"] * 2
