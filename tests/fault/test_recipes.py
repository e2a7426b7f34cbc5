"""Run the examples of docs/howto/services.md in real Celery and web server processes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from celery import Celery

import distjob
from distjob import Job
from support.fixtures.stores import settings_of
from support.plugins.processes import started
from support.servers import RedisServer, free_port
from support.services_guide import example, is_listening, server_command
from support.wait import until


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "distjob.yaml"
    file.write_text(f"sqlite: {{path: {tmp_path / 'jobs.db'}}}\n")
    return file


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet"])
def test_celery_example_finishes_its_tasks_and_closes_its_client_in_every_pool(
    redis_server: RedisServer, settings: Path, pool: str
) -> None:
    """The worker gets SIGTERM while its last task waits for a job."""
    settings.write_text(
        f"namespace: celery\ndisposable: true\nredis: {{url: {redis_server.url}}}\n"
    )
    patient = example("services", "Celery(").replace("wait=5", "wait=60")
    (settings.parent / "tasks.py").write_text(patient)
    log = settings.parent / "worker.log"
    options = [f"--pool={pool}", "--concurrency=2", "--without-mingle", "--without-gossip"]
    with (
        log.open("w") as output,
        distjob.connect(settings) as jobs,
        Celery(broker=redis_server.url, backend=redis_server.url) as app,
        subprocess.Popen(
            [sys.executable, "-m", "celery", "-A", "tasks", "worker", *options],
            cwd=settings.parent,
            env=os.environ | {"BROKER": redis_server.url, "PYTHONWARNINGS": "default"},
            stdout=output,
            stderr=output,
        ) as worker,
    ):
        try:
            tasks = [app.send_task("tasks.resize", args=(f"vm-{n}", n)) for n in range(4)]
            results = [task.get(timeout=60) for task in tasks]
            with jobs.begin("vm-4", Job.MODIFY):
                last = app.send_task("tasks.resize", args=("vm-4", 4))
                until(lambda: jobs.status("vm-4").waiters)
                worker.send_signal(signal.SIGTERM)
                until(lambda: "Warm shutdown" in log.read_text())
            results.append(last.get(timeout=60))
            assert worker.wait(60) == 0
        finally:
            worker.kill()
        assert jobs.list() == []
    assert results == [f"resized vm-{n} to {n} GiB" for n in range(5)]
    assert "never closed" not in log.read_text()


@pytest.fixture(params=["sqlite", "redis", "etcd", "zookeeper"])
def store(request, settings, fresh_namespace):
    """Point the settings file to each store in turn."""
    values = settings_of(request.param, request, settings.parent, fresh_namespace)
    settings.write_text(json.dumps(values))
    return settings


@contextmanager
def serving(heading, code, *, without=""):
    """Run ``code`` with the command under ``heading``, and yield a function that sends requests."""
    command = server_command(heading, port := free_port(), without=without)
    Path("web.py").write_text(code)

    def post(vm, action="disks"):
        with closing(HTTPConnection("127.0.0.1", port, timeout=100)) as connection:
            connection.request("POST", f"/vms/{vm}/{action}")
            response = connection.getresponse()
            return response.status, response.read().decode()

    home = {"HOME": str(Path.cwd()), "XDG_RUNTIME_DIR": str(Path.cwd())}  # for gunicorn's socket
    with subprocess.Popen(command, env=os.environ | home, process_group=0) as server:
        try:
            until(lambda: is_listening(port), 60)
            yield post
            server.terminate()
            assert server.wait(60) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("heading", "without", "at_import"),
    [
        pytest.param("gunicorn", "", "", id="gunicorn"),
        pytest.param("uWSGI", "", "jobs.list()", id="uwsgi-with-a-call-in-the-master"),
        pytest.param(
            "uWSGI",
            "--py-call-uwsgi-fork-hooks",
            # A thread that runs during the fork makes only some workers hang, so look for threads.
            "import threading; assert threading.active_count() == 1, threading.enumerate()",
            id="uwsgi-without-hooks",
        ),
    ],
)
@pytest.mark.usefixtures("vms_database")
def test_each_worker_of_the_django_example_has_its_own_session(store, heading, without, at_import):
    code = example("services", "django").replace("wait=5", "wait=60") + at_import
    with (
        distjob.connect(store) as jobs,
        ThreadPoolExecutor(4) as pool,
        serving(heading, code, without=without) as post,
    ):
        assert post("other/vm")[0] == 200
        with jobs.begin("vm", Job.MODIFY):
            requests = [pool.submit(post, "vm") for _ in range(4)]
            until(lambda: len(jobs.status("vm").waiters) == 4, 60)
            waiters = jobs.status("vm").waiters
        assert len({one.pid for one in waiters}) == len({one.session for one in waiters}) == 4
        assert [request.result()[0] for request in requests] == [200] * 4
        assert {json.loads(request.result()[1])["disk"] for request in requests} == {0, 1, 2, 3}
        assert jobs.list() == []


@pytest.mark.parametrize(
    ("server", "markers", "action", "result"),
    [
        pytest.param("gunicorn", ["django"], "disks", {"disk": 0}, id="django"),
        pytest.param("gunicorn", ["flask"], "disks", {"disk": 0}, id="flask"),
        pytest.param("uvicorn", ["FastAPI("], "resume", {"resumed": "vm"}, id="fastapi"),
        pytest.param("uvicorn", ["FastAPI(", "AsyncSession"], "disks", {"disk": 0}, id="session"),
    ],
)
@pytest.mark.usefixtures("vms_database")
def test_web_example_refuses_a_busy_vm_without_naming_hosts(
    settings, server, markers, action, result
):
    code = "".join(example("services", marker) for marker in markers)
    with distjob.connect(settings) as jobs, serving(server, code) as post:
        with jobs.begin("vm", Job.MODIFY):
            [holder] = jobs.status("vm").holders
            status, body = post("vm", action)
        assert status == 409
        [blocker] = json.loads(body)["jobs"]
        assert blocker.keys() == holder.public().keys()
        assert "modify" in blocker.values()
        assert holder.host not in blocker.values()

        status, body = post("vm", action)
        assert (status, json.loads(body)) == (200, result)


def test_django_example_reports_a_missing_decorator(settings, vms_database):
    code = example("services", "django").replace("@transaction.non_atomic_requests\n", "")
    with serving("gunicorn", code) as post:
        assert post("vm")[0] == 500
    assert vms_database.query("SELECT * FROM disks") == []


BACKUP_IN_A_THREAD_POOL = """
import os
import time
from concurrent.futures import ThreadPoolExecutor

pool = ThreadPoolExecutor()


def back_up(vm):
    with jobs.begin_async(vm, "backup"):
        while not os.path.exists("copied"):
            time.sleep(0.01)


@application.post("/vms/<vm>/backup")
def start_backup(vm):
    pool.submit(back_up, vm)
    return {"master": os.getppid()}, 202


@application.post("/vms/<vm>/status")
def status(vm):
    return jobs.status(vm).public()
"""


def test_gunicorn_waits_for_the_job_of_a_thread_pool_at_a_shutdown(settings, capfd):
    code = example("services", "flask") + BACKUP_IN_A_THREAD_POOL
    log = []

    def has_logged(words):
        log.append(capfd.readouterr().err)
        return words in "".join(log)

    with distjob.connect(settings) as jobs, serving("gunicorn", code) as post:
        status, body = post("vm", "backup")
        assert status == 202
        until(lambda: "async backup" in post("vm", "status")[1], 60)
        owner = jobs.status("vm").long.pid

        master = json.loads(body)["master"]
        os.kill(master, signal.SIGTERM)
        until(lambda: has_logged(f"Worker exiting (pid: {owner})"), 60)
        assert jobs.try_begin("vm", Job.MODIFY) is None

        Path("copied").touch()
        # Wait for the exit here, or the SIGTERM of `serving` could kill the master while it exits.
        os.waitid(os.P_PID, master, os.WEXITED | os.WNOWAIT)
        assert jobs.status("vm").idle  # an interrupted job would stay as an orphan


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_shutdown_example_finishes_its_change_and_cancels_a_wait(settings, number):
    settings.write_text(settings.read_text() + "session: {ttl: 600}\njob: {wait: 600}\n")
    command = [sys.executable, "-c", example("services", "def main")]
    with distjob.connect(settings) as jobs:
        with started(command, stdout=subprocess.PIPE, text=True) as holder:
            assert holder.stdout.readline() == "changing\n"
            holder.send_signal(number)
            assert holder.stdout.read().endswith("changed\n")
            assert holder.wait(60) == 0
        with jobs.begin("vm-42", Job.MODIFY, wait=0), started(command) as waiter:
            until(lambda: jobs.status("vm-42").waiters, 60)
            waiter.send_signal(number)
            assert waiter.wait(60) == 0
        assert jobs.status("vm-42").idle
