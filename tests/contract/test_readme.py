"""The README's example runs on each store that it names, and behaves as the README says."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Semaphore

import pytest

import distjob
from distjob.hooks import Waiting
from support.fixtures.stores import create_namespace

README = (Path(__file__).parents[2] / "README.md").read_text()


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)


def first_block(language):
    return blocks(language)[0]


def interrupt_at(words, error):
    """Run the example, and raise ``error`` from the step that starts with ``words``."""

    def work(text):
        if text.startswith(words):
            raise error

    names = {"print": work}
    with pytest.raises(error):
        exec(first_block("python"), names)
    return names


def without_numbers(text):
    return re.sub(r"\d+", "0", " ".join(text.split()))


@pytest.fixture(params=["redis", "etcd", "zookeeper"])
def settings(request, tmp_path, fresh_namespace, monkeypatch):
    """Save the README's settings for one store, with the test server's address."""
    server = request.getfixturevalue(f"{request.param}_server")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("socket.gethostname", lambda: "host-a")
    job, section = (
        re.search(rf"{key}: .*", first_block("yaml"))[0] for key in ("job", request.param)
    )
    section = re.sub(r"localhost:\d+", f"{server.host}:{server.port}", section)
    (file := Path("distjob.yaml")).write_text(
        f"namespace: {fresh_namespace}\ncontroller: api-1\n{job}\n{section}\n"
    )
    return create_namespace(file)


def test_each_job_of_the_example_blocks_what_its_output_says(settings):
    allowed = []

    def try_jobs(*_):
        allowed.append([])
        for job in "query", "modify":
            if lease := other.try_begin("vm-42", job):
                lease.end()
                allowed[-1].append(job)

    with distjob.connect(settings) as other:
        exec(first_block("python"), {"print": try_jobs})
        assert other.status("vm-42").idle
    assert allowed == [[], [], [], ["query"], []]


@pytest.mark.parametrize("error", [KeyboardInterrupt, OSError])
@pytest.mark.parametrize("interrupted", ["attach", "check", "start", "copy", "switch"])
def test_interrupted_example_keeps_only_a_half_migrated_vm(settings, interrupted, error):
    interrupt_at(interrupted, error)
    with distjob.connect(settings) as jobs:
        left = [(job.job, job.alive) for job in jobs.status("vm-42").holders]
    is_refused = (interrupted, error) == ("check", OSError)
    is_free = interrupted == "attach" or is_refused
    assert left == ([] if is_free else [("async migration out", False)])


def test_aborted_example_stops_before_the_switch_over_and_keeps_the_vm(settings):
    steps = []

    def work(text):
        steps.append(text.split()[0])
        if text.startswith("copy"):
            other.abort("vm-42")
            assert names["migration"].wait_abort(60)

    names = {"print": work}
    with distjob.connect(settings) as other:
        with pytest.raises(RuntimeError, match="aborted"):
            exec(first_block("python"), names)
        assert [orphan.vm for orphan in other.orphans()] == ["vm-42"]
    assert steps[-1] == "copy"


def test_repair_frees_the_vm_and_the_guard_then_refuses_the_old_owner(settings, monkeypatch):
    monkeypatch.setattr("distjob.fencing.IN_MEMORY", frozenset())  # the folder may be on tmpfs
    monkeypatch.setenv("HOME", str(Path.cwd()))
    old_fence = str(interrupt_at("copy", OSError)["migration"].fence)
    (repair,) = re.findall(r"`(with jobs\.adopt.*?:)`", README)
    exec(blocks("python")[1], service := {"print": bool})
    with service["guard"], distjob.connect(settings) as jobs:
        service["handle_request"]("vm-42", old_fence)
        (orphan,) = jobs.orphans()
        names = service | {"jobs": jobs, "orphan": orphan}
        exec(f"{repair} handle_request('vm-42', str(lease.fence))", names)
        assert jobs.status("vm-42").idle
        with pytest.raises(distjob.StaleToken):
            service["handle_request"]("vm-42", old_fence)


def test_blocked_example_raises_the_error_shown(settings):
    with distjob.connect(settings) as jobs, jobs.begin("vm-42", "modify", api="resize"):
        settings.write_text(settings.read_text().replace("wait: 30", "wait: 0.2"))
        with pytest.raises(distjob.JobTimeout) as raised:
            exec(first_block("python"), {})
    assert without_numbers(raised.exconly()) == without_numbers(first_block("text"))


def test_example_is_refused_if_the_vm_has_eight_jobs(settings):
    waiting = Semaphore(0)

    def count(event):
        if isinstance(event, Waiting):
            waiting.release()

    with (
        distjob.connect(settings, hooks=[count]) as jobs,
        ThreadPoolExecutor(7) as threads,
        jobs.begin("vm-42", "modify", api="resize"),
    ):
        for _ in range(7):
            threads.submit(lambda: jobs.begin("vm-42", "query", wait=100).end())
            assert waiting.acquire(timeout=60)
        with pytest.raises(distjob.QueueFull, match=r"by api-1 .* api resize"):
            exec(first_block("python"), {})
