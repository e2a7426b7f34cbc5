"""Run the programs of docs/howto/engines.md on real engines, with the manual's commands."""

from __future__ import annotations

import importlib.util
import itertools
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import redis

import distjob
from distjob.fencing import Guard
from support.servers import free_port
from support.servers.node import wait_for, wait_for_server
from support.servers.plan import process_plan, skip_missing
from support.servers.redis_one import PERSISTENT, redis_process

DOCS = Path(__file__).parents[2] / "docs"
EXAMPLES = DOCS / "examples" / "engines"
VM = "vm-42"
PATIENCE = 150.0
"""Seconds to wait for an event."""
UNWRAPPED = "unwrapped"
"""In place of a fault: the program runs without engine_faults.py, and so reports no events."""


def command_with(words, memory=8):
    """Return the manual's only command that contains ``words``, for a resize to ``memory`` GiB."""
    pages = DOCS / "howto" / "engines.md", EXAMPLES / "README.md"
    lines = [line for page in pages for line in page.read_text().splitlines()]
    [line] = [b for a, b in itertools.pairwise(lines) if a == "```sh" and words in b]
    program, *arguments = shlex.split(line.replace(" 8", f" {memory}"))
    programs = {"python": [sys.executable], "celery": [sys.executable, "-m", "celery"]}
    return [*programs.get(program, [program]), *arguments]


def require_package(name):
    if importlib.util.find_spec(name) is None:
        skip_missing(f"no {name}; run: pip install {name}")


def copy_examples(folder):
    shutil.copytree(EXAMPLES, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.db*"))
    # The folder may be on tmpfs.
    replace_in(folder / "hypervisor.py", 'Guard("marks.db")', 'Guard("marks.db", volatile=True)')


def replace_in(file, old, new):
    text = file.read_text()
    assert old in text, f"{file.name} no longer contains {old!r}"
    file.write_text(text.replace(old, new))


class Engine(ExitStack):
    """One resize with one fault, its own store, and a rival. engine_faults.py lists the events."""

    name: str
    package: str

    def __init__(self, folder, fault):
        super().__init__()
        self.folder = folder
        self.program = folder / f"resize_{self.name}.py"
        self.env = os.environ | {"FAULT": fault, "ENGINE": self.name}
        self.worker = None

    def prepare(self):
        require_package(self.package)
        copy_examples(self.folder)
        if self.env["FAULT"] != UNWRAPPED:
            (self.folder / "hypervisor.py").rename(self.folder / "stub.py")
            shutil.copy(Path(__file__).with_name("engine_faults.py"), self.folder / "hypervisor.py")
        (self.folder / "events").touch()
        self.callback(self._print_logs)
        self.start_server()
        self.store = self.start_redis("store")
        settings = f"redis: {{url: {self.store.url}}}\nsession: {{ttl: 3}}\ndisposable: true"
        replace_in(self.folder / "distjob.yaml", "sqlite: {path: jobs.db}", settings)
        self.jobs = self.enter_context(distjob.connect(self.folder / "distjob.yaml"))

    def start_server(self):
        """Start the engine's own server, if it has one."""

    def start(self, memory=8):
        """Start a worker, and request the resize."""
        raise NotImplementedError

    def is_over(self):
        """Return whether the engine has nothing more to do for the resize."""
        raise NotImplementedError

    def shorten_timeout(self):
        """Let the engine repeat an attempt after 6 s. A slower attempt only causes more repeats."""
        replace_in(self.program, "TIMEOUT = 60", "TIMEOUT = 6")

    # -- processes

    def start_redis(self, name):
        (folder := self.folder / name).mkdir()
        server = redis_process(process_plan("redis"), folder, *PERSISTENT)
        self.callback(server.kill)
        server.wait_until_ready()
        return server

    def spawn(self, command, log_name="worker"):
        with (self.folder / f"{log_name}.log").open("a") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, env=self.env, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self.callback(self.kill, process)
        return process

    @staticmethod
    def kill(process):
        """Kill the process and its children."""
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def run(self, command):
        done = subprocess.run(
            command, cwd=self.folder, env=self.env, capture_output=True, text=True,
            timeout=PATIENCE, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout

    def _print_logs(self):
        for file in [self.folder / "events", *self.folder.glob("*.log")]:
            print(f"-- {file.name}\n{file.read_text()[-8000:]}")

    # -- events

    @property
    def events(self):
        return (self.folder / "events").read_text().splitlines()

    @property
    def landed(self):
        """The changes that the guard has admitted, in their order and without direct repeats."""
        actions = [each.split()[1] for each in self.events if each.startswith("landed ")]
        return [action for action, _ in itertools.groupby(actions)]

    def note(self, event):
        with (self.folder / "events").open("a") as file:
            file.write(f"{event}\n")

    def wait_until(self, condition, description):
        """Wait for the condition. Meanwhile restart a killed worker, as a supervisor would."""

        def check():
            if self.worker and self.worker.poll() == -signal.SIGKILL:
                self.worker = self.spawn(self.worker.args)
            assert not (self.worker and self.worker.returncode), "the worker has failed"
            return condition()

        wait_for(check, description, PATIENCE)

    def await_event(self, event):
        self.wait_until(lambda: event in self.events, event)

    def await_end(self):
        self.wait_until(self.is_over, "the end of the resize")

    # -- the rival

    def start_rival(self):
        """Queue a ``modify``, which changes the VM as soon as it is granted."""
        stop = threading.Event()
        thread = threading.Thread(target=self._rival, args=(stop,))
        thread.start()
        self.callback(thread.join)
        self.callback(stop.set)
        self.wait_until(self.rival_waits, "the rival's request")
        self.note("rival waits")

    def rival_waits(self):
        return any(each.api == "rival" for each in self.jobs.status(VM).waiters)

    def _rival(self, stop):
        while not stop.wait(0.05):
            with (
                suppress(distjob.DistjobError),  # the store is down, or the test is over
                self.jobs.begin(VM, "modify", api="rival", wait=PATIENCE, cancel=stop) as lease,
                Guard(self.folder / "marks.db", volatile=True) as guard,
            ):
                self.note("rival granted")
                with guard.exclusively(VM, lease.fence):
                    self.note("landed rival")
                return


class Celery(Engine):
    name = package = "celery"

    def start_server(self):
        self.env["BROKER"] = url = self.start_redis("broker").url
        self.env["C_FORCE_ROOT"] = "1"
        self.broker = self.enter_context(redis.Redis.from_url(url))

    def start(self, memory=8):
        options = ["--concurrency=3", "--without-mingle", "--without-gossip"]
        self.worker = self.spawn([*command_with("resize_celery worker"), *options])
        self.operation = self.run(command_with("resize_celery call", memory)).strip()

    def limit_attempts(self):
        replace_in(self.program, "max_retries = 10", "max_retries = 1")

    def count_unacknowledged(self):
        """Return the number of tasks that are running, or waiting for their retry."""
        return self.broker.hlen("unacked") + self.broker.llen("celery")

    def is_over(self):
        # A worker takes a message from the queue before it records it as unacknowledged. So count
        # the messages that were ever queued, and those that were acknowledged or queued again.
        calls = self.broker.info("commandstats")
        queued, requeued, removed = (
            calls.get(f"cmdstat_{name}", {"calls": 0})["calls"]
            for name in ("lpush", "rpush", "hdel")
        )
        is_empty = not self.broker.exists("celery", "unacked")
        return is_empty and removed >= queued + requeued

    def terminate(self):
        worker, self.worker = self.worker, None
        self.kill(worker)
        self.broker.delete("celery", "unacked")

    def await_end(self):
        if self.worker:
            super().await_end()


class Temporal(Engine):
    name, package = "temporal", "temporalio"

    def start_server(self):
        if not shutil.which("temporal"):
            skip_missing("no temporal; install temporalio-cli from conda-forge")
        port = free_port()
        self.env = {key: value for key, value in self.env.items() if "TEMPORAL_" not in key}
        self.env |= {
            "TEMPORAL_ADDRESS": f"127.0.0.1:{port}",
            "TEMPORAL_VERSION_CHECK_DISABLED": "1",
            "HOME": str(self.folder),
            "XDG_CONFIG_HOME": str(self.folder),
        }
        command = (
            f"temporal server start-dev --headless --ip 127.0.0.1 --port {port}"
            f" --http-port {free_port()} --metrics-port {free_port()}"
            " --dynamic-config-value frontend.enableServerVersionCheck=false"
        )
        self.spawn(command.split(), "server")
        log = self.folder / "server.log"
        wait_for_server(lambda: f":{port}" in log.read_text(), "the start of Temporal's server")

    def start(self, memory=8):
        self.worker = self.spawn(command_with("resize_temporal.py"))
        started = self.run([*command_with("temporal workflow start", memory), "--output", "json"])
        self.first_run = json.loads(started)["runId"]
        self.operation = f"{VM}/{self.first_run}"
        self._result = self.spawn(self._command("result"), "result")

    def limit_attempts(self):
        replace_in(self.program, "maximum_attempts=10", "maximum_attempts=2")

    def is_over(self):
        return self._result.poll() is not None

    @property
    def status(self):
        """The workflow's status, such as "COMPLETED"."""
        description = json.loads(self.run([*self._command("describe"), "--output", "json"]))
        return description["workflowExecutionInfo"]["status"].rpartition("_")[2]

    def cancel(self):
        self.run(self._command("cancel"))

    def terminate(self):
        self.run(self._command("terminate"))

    def reset(self):
        """Reset the workflow with the guide's command."""
        self.run(command_with("temporal workflow reset"))
        self._result = self.spawn(self._command("result"), "result")

    def reset_to(self, activity):
        """Reset the first run to where it scheduled an activity. The number of `reserve` is 0."""
        run = ["--run-id", self.first_run]
        events = json.loads(self.run([*self._command("show"), *run, "--output", "json"]))["events"]
        scheduled = [each.get("activityTaskScheduledEventAttributes") for each in events]
        event_id = [each for each in scheduled if each][activity]["workflowTaskCompletedEventId"]
        self.run([*self._command("reset"), *run, "--event-id", event_id, "--reason", "a test"])
        self._result = self.spawn(self._command("result"), "result")

    @property
    def failure(self):
        """The error of the latest run, as an operator sees it."""
        return self.run(self._command("describe"))

    def _command(self, verb):
        return ["temporal", "workflow", verb, "--workflow-id", VM]


class TaskFlow(Engine):
    name = package = "taskflow"

    def start(self, memory=8):
        self._process = self.spawn(command_with("resize_taskflow.py", memory))

    def is_over(self):
        return self._process.poll() is not None
