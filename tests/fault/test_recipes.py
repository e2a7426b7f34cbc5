"""Run the Celery example of docs/howto/services.md in a real Celery worker."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from celery import Celery

import distjob
from distjob import Job
from support.servers import RedisServer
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
