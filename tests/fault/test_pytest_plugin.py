"""Run pytest with distjob's plugin in a user's project, and the Flask example from the wheel."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from distjob.testing._pytest.containers import COMPOSE_FILE, PORTS
from support import user_project
from support.servers import require_libvirt
from support.servers.machine import output
from support.servers.plan import KINDS, compose_command, prepared, skip_missing
from support.user_project import EXAMPLE, ONE_TEST, PYTEST, ROOT, SUITE, blocks, run, run_tests
from support.wait import until

pytestmark = pytest.mark.timeout(900)
project, wheel = user_project.project, user_project.wheel


def test_fixture_works_on_sqlite_and_leaves_the_configured_store_alone():
    assert "12 passed" in run_tests(SUITE)
    assert not Path("real.db").exists()


@pytest.mark.second_tier
def test_module_that_connects_without_settings_can_be_imported(monkeypatch):
    monkeypatch.delenv("DISTJOB_CONFIG")
    for name in ("in_conftest", "at_the_top", "in_a_fixture"):
        Path(f"{name}.py").write_text("import distjob\njobs = distjob.connect()\n")
    Path("conftest.py").write_text("import in_conftest\n")
    source = """
import at_the_top, distjob, in_conftest, pytest
@pytest.fixture(scope="session")
def late():
    import in_a_fixture
    return in_a_fixture
def test_with_the_fixture(late, distjob_store, monkeypatch):
    monkeypatch.delenv("DISTJOB_CONFIG")
    with distjob.connect(distjob_store.path) as other, other.begin("vm", "modify"):
        with distjob.connect() as new:
            for jobs in (in_conftest.jobs, at_the_top.jobs, late.jobs, new):
                assert jobs.try_begin("vm", "modify") is None
def test_without_the_fixture():
    with pytest.raises(distjob.ConfigError, match="no store is named"):
        distjob.connect()
"""
    assert "2 passed" in run_tests(source)


def test_jobs_on_sqlite_work_without_the_features_of_linux():
    shutil.copy(ROOT / "tests/scripts/like_macos.py", "conftest.py")
    assert "3 passed" in run_tests(SUITE, "-k", "revoke_returns or revoke_waits")


def test_examples_of_the_guide_pass():
    Path("service.py").write_text("import distjob\njobs = distjob.connect()\n")
    shutil.copy("real.yaml", "distjob.yaml")
    examples = blocks(ROOT / "docs/howto/testing.md", "python")
    assert "10 passed" in run_tests("".join(examples))


@pytest.mark.third_tier
def test_revoke_in_the_handler_of_the_guide_aborts_the_job_without_its_cleanup():
    source = "".join(blocks(ROOT / "docs/howto/testing.md", "python"))
    source = source.replace("crash(doomed)", "distjob_store.revoke('vm-1')")
    source = source.replace('"done"', '"aborted"').partition("calls.remove")[0]
    assert "3 passed" in run_tests(source + "assert calls[-1] == step", "-k", "interrupted")


def test_option_takes_commas_and_repeats_and_refuses_other_names():
    options = "--distjob-store=etcd,redis", "--distjob-store=sqlite,etcd"
    listed = run_tests(ONE_TEST, "--collect-only", *options)
    assert re.findall(r"test\[(\w+)\]", listed) == ["etcd", "redis", "sqlite"]
    assert "unknown store 'zk'" in run_tests(ONE_TEST, "--distjob-store=etcd,zk", status=4)
    assert "unknown store ''" in run_tests(
        ONE_TEST, "--distjob-store=etcd://127.0.0.1:1,", status=4
    )


def test_own_fixture_of_the_same_name_is_not_parametrized():
    Path("conftest.py").write_text("import pytest\n@pytest.fixture\ndef distjob_store(): pass")
    assert "1 passed" in run_tests(ONE_TEST, "--distjob-store=all")


def test_unparametrized_test_refuses_several_stores():
    source = "def test(request): request.getfixturevalue('distjob_store')"
    run_tests(source)
    assert "cannot repeat this test" in run_tests(source, "--distjob-store=all", status=1)


GLOBAL_CLIENT = """
import distjob, pytest

@pytest.fixture
def distjob_store_settings(): return {"job": {"wait": 0}}

@pytest.mark.parametrize("number", range(3))
def test(distjob_store, number):
    from service import jobs, events, kept
    events.clear()
    kept.append(jobs.begin("kept", "modify"))  # each test has an empty store
    lease = jobs.begin("vm", "modify")
    distjob_store.revoke("vm")
    assert lease.lost and events
    with distjob_store.outage(), pytest.raises(distjob.BackendUnavailable):
        jobs.begin("vm", "modify")
    assert jobs._state.wait == 0
"""
SERVICE = "import distjob\nevents, kept = [], []\njobs = distjob.connect(hooks=[events.append])\n"


def test_global_client_uses_the_store_of_each_test_and_keeps_its_other_settings():
    Path("real.yaml").write_text("{sqlite: {path: real.db}, limits: {pool: 7}, history: true}")
    Path("service.py").write_text(SERVICE)
    source = f"""import service{GLOBAL_CLIENT}
    with jobs.acquire("pool", shared=True) as permit:
        assert permit.limit == 7

def test_own_store_has_had_no_job():
    with service.jobs as jobs:
        assert not jobs.list() and not jobs.history("vm").entries
"""
    assert "4 passed" in run_tests(source)


@pytest.mark.third_tier
def test_global_client_that_the_first_test_imports_works_in_later_tests():
    Path("service.py").write_text(SERVICE)
    assert "3 passed" in run_tests(GLOBAL_CLIENT)
    assert not Path("real.db").exists()


def test_connect_during_a_test_replaces_only_the_store_and_the_own_client():
    Path("real.yaml").write_text("{sqlite: {path: real.db}, limits: {pool: 7}}")
    Path("service.py").write_text(SERVICE.replace("connect(", "connect('real.yaml', client=dict, "))
    source = f"""import asyncio{GLOBAL_CLIENT}
    with jobs.acquire("pool", shared=True) as permit:
        assert permit.limit == 7
    async def main():
        async with distjob.aio.connect("real.yaml") as other:
            assert (await other.status("kept")).holders
    asyncio.run(main())
"""
    assert "3 passed" in run_tests(source)
    assert not Path("real.db").exists()


def test_store_is_set_up_before_the_other_fixtures_of_a_test():
    source = """
import distjob, pytest
@pytest.fixture
def busy():
    with distjob.connect() as jobs, jobs.begin("vm", "modify"):
        yield
def test(busy, distjob_store):
    with distjob.connect() as jobs:
        assert jobs.status("vm").holders
"""
    assert "1 passed" in run_tests(source)
    assert not Path("real.db").exists()


def test_older_client_that_cannot_be_redirected_is_refused():
    source = f"""
from distjob import Client, config
jobs = Client(config.open_backend(config.load("real.yaml")))
{ONE_TEST}"""
    assert "was opened before distjob_store" in run_tests(source, status=1)


def test_advice_for_an_application_of_module_scope_works():
    source = """
import asyncio, distjob.aio, pytest
@pytest.fixture(scope="module")
def app():
    async def start(): return await distjob.aio.connect("real.yaml")
    with asyncio.Runner() as runner:
        yield (jobs := runner.run(start()))
        runner.run(jobs.close())
def test(app, distjob_store): pass
"""
    advice = re.search(r'ConfigError: .*(scope="\w+")', run_tests(source, status=1))[1]
    Path("real.db").unlink()
    assert "1 passed" in run_tests(source.replace('scope="module"', advice))
    assert not Path("real.db").exists()


def test_connect_needs_no_secret_of_the_real_store_but_checks_the_other_settings():
    source = """
import asyncio, pathlib, distjob, pytest
@pytest.mark.parametrize("store", [
    "redis: {password_file: missing}",
    "redis: {url: '${NOT_SET}'}",
    "etcd: {user: me, password: '${NOT_SET}'}",
    "zookeeper: {tls: true, ca_file: missing}",
    "store_id_file: missing",
    "namespace: ${NOT_SET}",
])
def test(distjob_store, store):
    async def holders():
        async with distjob.aio.connect(file) as other:
            return (await other.status("vm")).holders
    (file := pathlib.Path("prod.yaml")).write_text(store + "\\nlimits: {pool: 7}")
    with distjob.connect(file) as jobs, jobs.acquire("pool", shared=True) as permit:
        assert permit.limit == 7
    with distjob.connect() as jobs, jobs.begin("vm", "modify"):
        assert asyncio.run(holders())
    file.write_text(store + "\\njob: {wait: long}")
    with pytest.raises(distjob.ConfigError, match="prod.yaml:2: job.wait"):
        distjob.connect(file)

def test_only_missing_secrets_are_excused(distjob_store):
    distjob.connect({"redis": {"password": None}}).close()
    for wrong in {"backend": "redsi"}, {"redis": {"ulr": "x"}}, "missing.yaml":
        with pytest.raises(distjob.ConfigError):
            distjob.connect(wrong)
"""
    assert "7 passed" in run_tests(source)


def test_installed_libvirt_wrapper_needs_no_secret_of_the_real_store():
    require_libvirt()
    source = """
import distjob.libvirt, libvirt, pytest
def test(distjob_store):
    distjob.libvirt.install({"redis": {"password_file": "missing"}, "job": {"wait": 0}})
    domain = libvirt.open("test:///default").lookupByName("test")
    with distjob.connect() as jobs, jobs.begin_async(domain.UUIDString(), "save"):
        with pytest.raises(libvirt.libvirtError, match="state change lock"):
            domain.reboot()
"""
    assert "1 passed" in run_tests(source)


CHILDREN = """
import multiprocessing, os, distjob, pytest, tasks

@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("vm", ["first", "second"])
def test(distjob_store, vm):
    with distjob.connect() as jobs, jobs.begin(vm, "modify"):
        assert tasks.in_child(tasks.view, vm) == ([1, 1, 1], str(distjob_store.path))
        if vm == "second":
            assert tasks.in_child(tasks.in_child, tasks.view, vm)[0] == [1, 1, 1]
            assert vm in tasks.in_child(tasks.listing)

@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_without_the_store():
    assert tasks.in_child(os.getenv, "DISTJOB_CONFIG").endswith("real.yaml")
    assert tasks.in_child(tasks.uses_named_store)
"""
TASKS = """
import concurrent.futures, multiprocessing, os, subprocess, sys, distjob
multiprocessing.set_forkserver_preload({preload})

def in_child(*call):
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context({method!r})) as pool:
        return pool.submit(*call).result()

def listing():
    command = [sys.executable, "-m", "distjob", "ls", "--config", "real.yaml"]
    return subprocess.check_output(command, text=True)

def uses_named_store():
    distjob.connect({{"sqlite": {{"path": "named.db"}}}}).close()
    return os.path.exists("named.db")

def view(vm):
    import service
    with distjob.connect() as default, distjob.connect("real.yaml") as named:
        holders = [len(jobs.status(vm).holders) for jobs in (service.jobs, default, named)]
    return holders, os.environ["DISTJOB_CONFIG"]
"""


@pytest.mark.parametrize(
    ("method", "preload"),
    [("fork", []), ("spawn", []), ("forkserver", []), ("forkserver", ["service"])],
    ids=str,
)
def test_child_of_multiprocessing_uses_the_store_of_its_own_test(method, preload):
    Path("service.py").write_text(SERVICE)
    Path("tasks.py").write_text(TASKS.format(method=method, preload=preload))
    assert "3 passed" in run_tests(CHILDREN)
    assert not Path("real.db").exists()


def test_server_without_docker_is_an_error(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    report = run_tests(ONE_TEST, "--distjob-store=sqlite,redis", status=1)
    assert "--distjob-store=redis: docker is not on the PATH" in report
    assert "1 passed, 1 error" in report


def test_server_without_its_library_names_the_extra():
    source = f"import sys\nsys.modules['kazoo'] = None\n{ONE_TEST}"
    assert "[pytest,zookeeper]" in run_tests(source, "--distjob-store=zookeeper", status=1)


@pytest.mark.parametrize("kind", KINDS)
def test_compose_file_has_the_deployed_image_on_a_random_loopback_port(kind):
    ours, deployed = (
        yaml.safe_load(file.read_text())["services"][kind]
        for file in (COMPOSE_FILE, ROOT / "deploy" / kind / "compose.yaml")
    )
    assert (ours["image"], ours["command"][0]) == (deployed["image"], deployed["command"][0])
    assert ours["ports"] == [f"127.0.0.1::{PORTS[kind]}"]


def test_example_has_ten_lines_of_set_up_and_no_compose_file():
    assert len(list(filter(None, (EXAMPLE / "conftest.py").read_text().splitlines()))) <= 10
    assert not list(EXAMPLE.glob("*compose*"))


# -- containers -----------------------------------------------------------------------------------


class Projects:
    """Finds the compose projects of one test, through a wrapper that logs the commands."""

    def __init__(self, folder: Path) -> None:
        self._name = compose_command().split()[0]
        self._real, self._folder = shutil.which(self._name), folder
        folder.mkdir()
        self.after_up(":")

    def after_up(self, command: str) -> None:
        """Make the wrapper run a shell command when it has started a container."""
        script = self._folder / self._name
        script.write_text(
            f'#!/bin/sh\necho "$@" >>{self._folder}/log\n{self._real} "$@" || exit\n'
            f'case "$*" in *" up "*) {command};; esac\n'
        )
        script.chmod(0o755)

    def started(self) -> dict[str, str]:
        """Return the service of each project."""
        log = (self._folder / "log").read_text()
        return dict(re.findall(r"-p (distjob-pytest-\w+) up -d (\w+)", log))

    def leftovers(self) -> str:
        return "".join(
            output(["docker", *listing, "-qf", f"label=com.docker.compose.project={name}"])
            for name in self.started()
            for listing in (("ps", "-a"), ("network", "ls"), ("volume", "ls"))
        )


@pytest.fixture
def projects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Projects]:
    """Select this machine's images, and check that the test leaves nothing in Docker."""
    for kind in KINDS:
        if (plan := prepared(kind)).origin != "docker":
            skip_missing(f"the pytest plugin needs Docker, but the tests use {plan}")
        monkeypatch.setenv(f"DISTJOB_{kind.upper()}_IMAGE", plan.target)
    projects = Projects(tmp_path / "bin")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    yield projects
    assert projects.started()
    assert not projects.leftovers()


@pytest.mark.third_tier
@pytest.mark.parametrize("kind", KINDS)
def test_fixture_works_on_a_server_with_xdist(projects, kind):
    assert "12 passed" in run_tests(SUITE, "-p", "xdist", "-n2", f"--distjob-store={kind}")
    assert list(projects.started().values()) == [kind, kind]


@pytest.mark.third_tier
def test_own_docker_services_run_beside_the_store(projects):
    service = {"image": "${DISTJOB_REDIS_IMAGE}", "ports": ["127.0.0.1::6379"]}
    Path("tests").mkdir()
    Path("tests/docker-compose.yml").write_text(yaml.safe_dump({"services": {"redis": service}}))
    source = f"""
import distjob, pytest, redis
@pytest.fixture(scope="session")
def docker_compose_command(): return {compose_command()!r}
@pytest.fixture(scope="session")
def docker_setup(): return "up -d"
def test(docker_services, distjob_store):
    with distjob.connect(), distjob_store.outage():
        with redis.Redis("127.0.0.1", docker_services.port_for("redis", 6379)) as own:
            assert own.dbsize() == 0
"""
    run_tests(source, "-p", "pytest_docker", "--distjob-store=redis")


@pytest.mark.third_tier
def test_failed_start_is_reported_and_not_repeated(projects):
    projects.after_up("echo no space left; exit 1")
    report = run_tests(SUITE, "--distjob-store=redis", status=1)
    assert "no space left" in report
    assert "12 errors" in report
    assert len(projects.started()) == 1


@pytest.mark.third_tier
def test_container_that_stops_is_reported_as_a_failed_start(projects):
    projects.after_up('"$0" $(echo "$*" | sed "s/ up -d / kill /")')
    assert "the server did not start" in run_tests(ONE_TEST, "--distjob-store=redis", status=1)


@pytest.mark.third_tier
@pytest.mark.skipif(os.geteuid() != 0, reason="a network namespace needs root")
def test_pytest_in_another_network_than_docker_is_told_to_pass_a_url(projects):
    """With an endless start timeout, only the check of the port can end the wait."""
    patch = "from distjob.testing._pytest import containers\ncontainers._START_TIMEOUT = 1e9\n"
    Path("test_user.py").write_text(patch + ONE_TEST)
    isolated = "unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$0" "$@"'
    report = run(*isolated, *PYTEST, "--distjob-store=redis", status=1)
    assert "pass the URL of a running server" in report
    assert "did not start" not in report


@pytest.mark.third_tier
@pytest.mark.parametrize("moment", ["start", "test"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "kill"])
def test_interrupted_run_leaves_no_container(projects, start, moment, number):
    if moment == "start":
        projects.after_up(": >ready; exec sleep 600")
    Path("test_user.py").write_text(
        "import time\ndef test(distjob_store):\n"
        "    open('ready', 'w').close()\n    while True: time.sleep(0.1)"
    )
    process = start([*PYTEST, "--distjob-store=redis"], start_new_session=True)
    until(Path("ready").exists, 300)
    assert projects.leftovers()
    os.killpg(process.pid, number)
    process.wait()
    if number == signal.SIGKILL:
        until(lambda: not projects.leftovers(), 300)


# -- the wheel ------------------------------------------------------------------------------------


@pytest.mark.third_tier
def test_wheel_without_the_extra_imports_and_rewrites_nothing(wheel):
    run(sys.executable, "-m", "venv", ".venv")
    run(".venv/bin/pip", "-q", "install", wheel, "pytest")
    Path("test_user.py").write_text(f"""
import sys
def test_unused():
    assert not sys.modules.keys() & {{"distjob", "msgspec", "yaml"}}
    import distjob.sync.client, distjob_sqlite.settings
    for module in (distjob.sync.client, distjob_sqlite.settings):
        assert type(module.__loader__).__name__ == "SourceFileLoader"
{ONE_TEST}""")
    report = run(".venv/bin/pytest", "-W", "error", "--distjob-store=sqlite,redis", status=1)
    assert "2 passed, 1 error" in report
    assert "needs the extra distjob-vm[pytest,redis]" in report


@pytest.mark.third_tier
def test_flask_example_passes_on_all_stores_as_its_readme_says(projects, wheel, monkeypatch):
    monkeypatch.chdir(shutil.copytree(EXAMPLE, "example", ignore=shutil.ignore_patterns(".*")))
    monkeypatch.setenv("DISTJOB_SOURCE", str(wheel))
    (commands,) = blocks(EXAMPLE / "README.md", "sh")
    assert re.findall(r"= (\d+) passed in ", run("sh", "-ec", commands)) == ["5", "20"]
    assert sorted(projects.started().values()) == sorted(KINDS)
