"""Run pytest with distjob's plugin on servers that are already running, as in a CI job."""

import os
import re
import secrets
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from distjob import connect
from distjob.config.urls import url_to_mapping
from distjob.testing._pytest.containers import COMPOSE_FILE
from support import user_project
from support.servers import free_port
from support.servers.plan import KINDS, prepared, skip_missing
from support.servers.reaper import name_of_this_run
from support.user_project import EXAMPLE, ONE_TEST, ROOT, SUITE, run, run_tests

pytestmark = pytest.mark.timeout(900)
project, wheel = user_project.project, user_project.wheel
LOGIN, PASSWORD = "ci:s3cret,%40@", "s3cret,@"
JOB = yaml.safe_load((EXAMPLE / "ci.yaml").read_text())["jobs"]["test"]


@pytest.fixture
def redis(redis_server):
    """Provide a URL with a login, and a function that lists all keys."""
    rules = (ROOT / "deploy/redis/users.acl").read_text().partition("resetkeys")[2].split()
    redis_server.cli("ACL", "SETUSER", "ci", "on", f">{PASSWORD}", *rules)
    url = f"redis://{LOGIN}{redis_server.address}/13"
    yield url, lambda: sorted(redis_server.cli("-n", "13", "KEYS", "*").split())
    redis_server.cli("ACL", "DELUSER", "ci")
    redis_server.cli("-n", "13", "FLUSHDB")


@pytest.fixture
def etcd(spawn_etcd):
    node = spawn_etcd("--bcrypt-cost=4")
    for command in (
        *("user add root:root", f"user add ci:{PASSWORD}", "role add ci", "user grant-role ci ci"),
        *("role grant-permission ci --prefix readwrite distjob/test-", "auth enable"),
    ):
        node.cli(*command.split())
    listing = "--user=root:root", "get", "--prefix", "--keys-only", ""
    return f"etcd://{LOGIN}{node.address}", lambda: node.cli(*listing).split()


@pytest.fixture
def zookeeper(zookeeper_server):
    from kazoo.client import KazooClient

    chroot = f"/{secrets.token_hex(4)}"
    client = KazooClient(zookeeper_server.address, auth_data=[("digest", f"ci:{PASSWORD}")])
    client.start(60)
    url = f"zookeeper://{LOGIN}{zookeeper_server.address}{chroot}"
    yield url, lambda: client.get_children(f"{chroot}/distjob")
    client.stop()
    client.close()


OTHER = "test-0123456789abcdef-other"
LEAVES_JOBS = """
import subprocess, sys, distjob, pytest
from distjob.config import load
@pytest.fixture
def distjob_store_settings(): return {"session": {"ttl": 40}, "history": True}
def test_jobs_and_a_history_are_left(distjob_store):
    with distjob.connect() as jobs, jobs.begin("other", "modify"):
        jobs.begin_async("vm", "backup", limits={"pool": 1}).detach()
"""
OWN_NAMESPACES = f"""
def test_own_namespaces_are_empty_and_distinct(distjob_store):
    from msgspec.structs import replace
    first, same, second = (
        distjob.connect(replace(load(), namespace=name)) for name in ["{OTHER}"] * 2 + ["second"]
    )
    with first, same, second, first.begin("vm", "modify", wait=5) as lease:
        assert same.status("vm").holders and not second.status("vm").holders
        (own := distjob_store.path.with_name("own.yaml")).write_text(
            distjob_store.path.read_text().replace(load().namespace, "{OTHER}")
        )
        command = [sys.executable, "-m", "distjob", "status", "vm", "--literal", "--json"]
        assert lease.ticket in subprocess.check_output([*command, "--config", own], text=True)
"""


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("suite", "count"),
    [
        pytest.param(LEAVES_JOBS, 2, id="short"),
        pytest.param(SUITE, 13, id="whole", marks=pytest.mark.third_tier),
    ],
)
def test_run_beside_another_leaves_the_server_as_it_was(request, kind, suite, count):
    url, list_keys = request.getfixturevalue(kind)
    other = {"namespace": OTHER, "session": {"ttl": 20}, "disposable": True}
    with connect({**url_to_mapping(url), **other}) as jobs, jobs.begin("vm", "modify") as lease:
        before = list_keys()
        report = run_tests(suite + OWN_NAMESPACES, "-v", "--tb=short", f"--distjob-store={url}")
        assert f"{count} passed" in report
        assert "s3cret" not in report
        assert before
        assert list_keys() == before
        lease.check(ask=True)


@pytest.mark.parametrize("store", [pytest.param("sqlite", marks=pytest.mark.third_tier), "redis"])
def test_fixture_works_without_the_features_of_linux(redis_server, store):
    shutil.copy(ROOT / "tests/scripts/like_macos.py", "conftest.py")
    store = f"redis://{redis_server.address}" if store == "redis" else store
    assert "12 passed" in run_tests(SUITE, f"--distjob-store={store}")


def test_unusable_url_is_an_error_that_hides_the_password(redis_server):
    causes = {
        f"redis://{LOGIN}{redis_server.address}": "redis: .*password",
        f"redis://{LOGIN}127.0.0.1:{free_port()}": "redis-2: the URL was unreachable",
        f"etcd://{LOGIN}127.0.0.1:1,127.0.0.1:2": "etcd: .*name only one",
        f"zookeeper://{LOGIN}127.0.0.1:port": "zookeeper: .*must be a number",
    }
    patch = "from distjob.testing._pytest import session\nsession._READY_TIMEOUT = 0\n"
    report = run_tests(patch + ONE_TEST, f"--distjob-store={', '.join(causes)}", status=1)
    report += run_tests(ONE_TEST, f"--distjob-store=rediss://{LOGIN}127.0.0.1", status=4)
    for cause in (*causes.values(), "neither TLS"):
        assert re.search(cause, report)
    assert "s3cret" not in report


@pytest.mark.third_tier
def test_failed_cleanup_names_the_namespaces(redis, redis_server):
    url, list_keys = redis
    source = f"""
import redis
def test(distjob_store):
    with redis.from_url("redis://{redis_server.address}") as admin:
        admin.execute_command("ACL SETUSER ci off")
"""
    report = run_tests(source, f"--distjob-store={url}", status=1)
    assert re.search(r"cannot delete the namespaces (\S+)\*", report)[1] in list_keys()[0]
    assert "s3cret" not in report


@pytest.mark.parametrize("kind", KINDS)
def test_ci_job_has_the_image_of_the_plugin(kind):
    assert f":-{JOB['services'][kind]['image']}}}" in COMPOSE_FILE.read_text()


@pytest.mark.third_tier
def test_ci_job_passes_in_a_container_without_docker(wheel):
    """Run the job's services and script with this machine's images, on an internal network."""
    if prepared("redis").origin != "docker":
        skip_missing("the CI job needs Docker")
    folder = shutil.copytree(EXAMPLE, Path.cwd() / "job", ignore=shutil.ignore_patterns(".*"))
    shutil.copytree(wheel.parent, folder / "vendor")
    run(ROOT / "deploy/build-images.sh", "python")
    image, network = "distjob-python:debian", f"{name_of_this_run()}-ci"
    version = run("docker", "run", "--rm", "--network=none", image, "python3", "-V").split()[1]
    run(
        *(sys.executable, "-m", "pip", "download", "--dest", folder / "index"),
        *("--only-binary=:all:", f"--python-version={version}"),
        *(f"{wheel}[redis,etcd-slim,zookeeper]", "flask", "gunicorn", "pytest-xdist"),
        "async-timeout",  # for redis-py on Python 3.11.2: markers ignore --python-version
    )
    with ExitStack() as stack:
        run("docker", "network", "create", "--internal", network)
        stack.callback(run, "docker", "network", "rm", network)

        def run_container(name, *arguments):
            stack.callback(run, "docker", "rm", "-fv", f"{network}-{name}")
            options = f"--name={network}-{name}", f"--network={network}", f"--network-alias={name}"
            return run("docker", "run", *options, *arguments)

        for kind, service in JOB["services"].items():
            variables = [f"--env={name}={value}" for name, value in service.get("env", {}).items()]
            run_container(kind, "--detach", *variables, prepared(kind).target)
        report = run_container(
            *("job", f"--volume={folder}:/job:z", "--workdir=/job", f"--user={os.getuid()}"),
            *("--env=PIP_NO_INDEX=1", "--env=PIP_FIND_LINKS=/job/index", image),
            *("sh", "-ec", "command -v docker && exit 1\n" + JOB["steps"][-1]["run"]),
        )
    assert "2 workers" in report
    assert "= 15 passed in " in report
