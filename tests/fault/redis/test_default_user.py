"""The manual's line for the ``default`` user refuses anonymous clients, and loses no data."""

import re
from pathlib import Path

import pytest

import distjob
from distjob import worker
from distjob.placement.host import Host
from support.backends.redis import shipped_rules
from support.cli import invoke
from support.fixtures.stores import create_namespace
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process

ROOT = Path(__file__).parents[3]
PASSWORD = "secret"

pytestmark = pytest.mark.second_tier


def line_in(page):
    [line] = re.findall(r"`(user default [^`]*)`", (ROOT / page).read_text())
    return line


def write_acl(folder, line):
    users = f"user distjob >{PASSWORD} {' '.join(shipped_rules())}\n"
    (folder / "users.acl").write_text(f"{users}{line}\n")


@pytest.mark.parametrize(
    ("page", "former_line"),
    [("docs/reference/stores/redis.md", None), ("CHANGELOG.md", "user default off")],
)
def test_hold_claim_and_accepted_job_survive_a_restart(request, tmp_path, page, former_line):
    write_acl(tmp_path, former_line or line_in(page))
    flags = "--appendonly", "yes", "--appendfsync", "always", "--aclfile", f"{tmp_path}/users.acl"
    server = redis_process(process_plan("redis"), tmp_path, *flags)
    request.addfinalizer(server.kill)
    server.answers = lambda: "+PONG" in server.ask(f"AUTH distjob {PASSWORD}\r\nPING")
    server.wait_until_ready()
    url = server.url.replace("//", f"//distjob:{PASSWORD}@")
    with distjob.connect(create_namespace(url)) as jobs:
        worker.accept(jobs, "accepted", "backup")
        Host(jobs, "host-a").start("claimed", "web")
    assert invoke("hold", "held", "--reason", "new disk", "--store", url).exit_code == 0

    write_acl(tmp_path, line_in(page))
    server.stop()
    server.start()

    assert server.ask("PING").startswith("-NOAUTH")
    with distjob.connect(url) as jobs:
        assert [status.vm for status in jobs.list()] == ["accepted", "held"]
        assert [placement.vm for placement in jobs.placements()] == ["claimed"]
