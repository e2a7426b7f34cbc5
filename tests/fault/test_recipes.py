"""Run the examples of docs/howto/services.md in real Celery and web server processes."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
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
from support.production import blocks_of
from support.servers import RedisServer, free_port
from support.servers.plan import skip_missing
from support.wait import until

PAGE = Path(__file__).parent.parent.parent / "docs" / "howto" / "services.md"


def _example_containing(marker: str) -> str:
    """Return the page's only Python example that contains ``marker``."""
    examples = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    (code,) = [example for example in examples if marker in example]
    return str(code)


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
    settings.write_text(f"namespace: celery\nbackend: redis\nredis: {{url: {redis_server.url}}}\n")
    patient = _example_containing("Celery(").replace("wait=5", "wait=60")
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
    assert [text.partition(" by ")[0] for text in results] == [f"vm-{n} is {n}" for n in range(5)]
    assert "never closed" not in log.read_text()


@pytest.fixture(params=["sqlite", "redis", "etcd", "zookeeper"])
def store(request, settings, fresh_namespace):
    """Point the settings file to each store in turn."""
    values = settings_of(request.param, request, settings.parent, fresh_namespace)
    settings.write_text(json.dumps(values))
    return settings


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def serving(heading, code, *, without=""):
    """Run ``code`` with the command under ``heading``, and yield a function that sends requests."""
    [command], port = blocks_of("howto/services.md", heading), free_port()
    name, *options = shlex.split(command.replace("8000", str(port)).replace(without, ""))
    if not (program := Path(sys.executable).with_name(name)).exists():
        skip_missing(f"no {name}: pip install {name}")
    Path("web.py").write_text(code)

    def resume(vm):
        with closing(HTTPConnection("127.0.0.1", port, timeout=100)) as connection:
            connection.request("POST", f"/vms/{vm}/resume")
            response = connection.getresponse()
            return response.status, response.read().decode()

    home = {"HOME": str(Path.cwd()), "XDG_RUNTIME_DIR": str(Path.cwd())}  # for gunicorn's socket
    with subprocess.Popen([program, *options], env=os.environ | home, process_group=0) as server:
        try:
            until(lambda: is_listening(port), 60)
            yield resume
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
def test_each_worker_of_the_django_example_has_its_own_session(store, heading, without, at_import):
    code = _example_containing("django").replace("wait=5", "wait=60") + at_import
    with (
        distjob.connect(store) as jobs,
        ThreadPoolExecutor(4) as pool,
        serving(heading, code, without=without) as resume,
    ):
        assert resume("other/vm")[0] == 200
        with jobs.begin("vm", Job.MODIFY):
            requests = [pool.submit(resume, "vm") for _ in range(4)]
            until(lambda: len(jobs.status("vm").waiters) == 4, 60)
            waiters = jobs.status("vm").waiters
        assert len({one.pid for one in waiters}) == len({one.session for one in waiters}) == 4
        assert [request.result()[0] for request in requests] == [200] * 4
        assert jobs.list() == []


@pytest.mark.parametrize(("server", "framework"), [("gunicorn", "django"), ("uvicorn", "fastapi")])
def test_web_example_refuses_a_busy_vm_without_naming_hosts(settings, server, framework):
    with (
        distjob.connect(settings) as jobs,
        serving(server, _example_containing(framework)) as resume,
    ):
        with jobs.begin("vm", Job.MODIFY):
            [holder] = jobs.status("vm").holders
            status, body = resume("vm")
        assert status == 409
        [blocker] = json.loads(body)["jobs"]
        assert blocker.keys() == holder.public().keys()
        assert "modify" in blocker.values()
        assert holder.host not in blocker.values()

        status, body = resume("vm")
        assert (status, json.loads(body)) == (200, {"resumed": "vm"})


def test_sigterm_example_finishes_its_change_and_cancels_a_wait(settings):
    settings.write_text(settings.read_text() + "session: {ttl: 600}\njob: {wait: 600}\n")
    command = [sys.executable, "-c", _example_containing("signal.signal")]
    with distjob.connect(settings) as jobs:
        with started(command, stdout=subprocess.PIPE, text=True) as holder:
            assert holder.stdout.readline() == "changing\n"
            holder.terminate()
            assert holder.stdout.read().endswith("changed\n")
            assert holder.wait(60) == 0
        with jobs.begin("vm-42", Job.MODIFY, wait=0), started(command) as waiter:
            until(lambda: jobs.status("vm-42").waiters, 60)
            waiter.terminate()
            assert waiter.wait(60) == 0
        assert jobs.status("vm-42").idle
