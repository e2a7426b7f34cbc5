"""The production files keep the data when a disk or the primary is lost, or passwords change."""

import re
import secrets
import subprocess
from functools import partial

import pytest
import redis

import distjob
from support.production import blocks_of, built_image, deployed, image_of
from support.production_redis import SENTINEL, SERVER, ask, leader, login
from support.servers.machine import output
from support.servers.plan import official
from support.servers.reaper import name_of_this_run
from support.wait import until

REDISCTL = "docker compose run --rm -T redisctl"
LOG = "/data/appendonlydir/appendonly.aof.1.incr.aof"
UPGRADE = {"7": "bookworm", official("redis").partition(":")[2]: "trixie"}
"""The tags of the upgrade, each with the Debian release that replaces it without a registry."""

pytestmark = [pytest.mark.third_tier, pytest.mark.timeout(900)]


@pytest.fixture
def site(tmp_path):
    with deployed("redis", tmp_path) as site:
        site.on_controller("distjob hold held --reason disk --config distjob.yaml")
        yield site


def assert_has_hold(site):
    assert "held" in site.on_controller("distjob ls --config distjob.yaml").stdout


def refusal(site, server, script):
    done = site.on_server(server, script, check=False)
    assert done.returncode
    return done.stderr


def test_primary_that_lost_its_disk_does_not_empty_the_others(site):
    assert leader(site) == 0
    assert "has data already" in refusal(site, 0, f"{REDISCTL} init")
    site.on_server(0, "docker compose down -v -t 0")
    assert "would lose its data" in refusal(site, 0, f"{REDISCTL} init")
    site.follow("Replace a server")
    assert leader(site) != 0
    assert_has_hold(site)
    for address in site.addresses:  # the peers had every permission that a fail-over needs
        for port in (SERVER, SENTINEL):
            denied = ask(site, address, port, "ACL LOG", **login(site, "default", "admin"))
            assert [entry for entry in denied if b"distjob" not in entry] == []


def test_primary_with_a_damaged_file_returns_as_a_replica(site):
    assert leader(site) == 0
    site.damage(0, LOG)
    site.await_log(0, "Bad file format")
    site.follow("Replace a server")
    assert leader(site) != 0
    assert_has_hold(site)


def test_replacement_deletes_nothing_without_another_primary(site):
    assert leader(site) == 0
    for server in (2, 1):
        site.on_server(server, "docker compose down -v -t 0")
    script = site.servers[0] / "redisctl"
    script.write_text(script.read_text().replace("+ 120", "+ 1"))  # no primary can appear
    replace, _ = blocks_of("reference/stores/redis.md", "Replace a server")
    assert "no running primary" in site.on_server(0, replace).stderr
    assert "has data already" in refusal(site, 0, f"{REDISCTL} init")


def test_servers_wait_for_the_operator_if_a_power_cut_destroys_the_primary(site):
    assert leader(site) == 0
    for server in (2, 1):
        site.on_server(server, "docker compose down -t 0")
    site.on_server(0, "docker compose down -v -t 0")
    site.on_each_server("docker compose up -d")
    site.await_log(0, "this primary has no data")
    for server in (1, 2):
        site.await_log(server, "see redisctl promote")
    assert "has no data" in refusal(site, 0, "docker compose exec -T redis redisctl promote")
    assert "held" in site.follow("Start without the last primary")
    assert leader(site) == 1


def test_incomplete_backup_is_refused(site):
    site.follow("Back up")
    backup = site.servers[0] / "backup.rdb"
    for content in (backup.read_bytes()[:-20], b""):
        backup.write_bytes(content)
        with pytest.raises(AssertionError, match="incomplete or of a newer"):
            site.follow("Restore")
    assert_has_hold(site)
    site.on_each_server("docker compose down -v -t 0")
    assert "incomplete or of a newer" in refusal(site, 0, f"{REDISCTL} restore <backup.rdb")
    assert "run this on server 1" in refusal(site, 1, f"{REDISCTL} init")


def test_backup_that_a_sentinel_has_seen_is_not_a_failed_replica(site):
    def replicas():
        return site.on_server(0, f"{cli} -p {SENTINEL} sentinel replicas distjob").stdout

    assert leader(site) == 0
    cli = "docker compose exec -T redis redisctl cli"
    # The sentinels ask the primary for its replicas every 10 s.
    site.on_server(0, f"{cli} config set repl-diskless-sync-delay 20")
    site.follow("Back up")
    until(lambda: ":0\n" in replicas() and "s_down" in replicas(), 120)
    assert "cannot reach" not in site.on_controller("distjob doctor --config distjob.yaml").stdout
    assert leader(site) == 0
    site.on_server(0, "docker compose restart sentinel")
    assert leader(site) == 0


def test_changed_passwords_replace_the_old_ones(site):
    users = {"admin": "default", "distjob": "distjob", "peer": "sentinel"}
    old = {name: login(site, secret=name)["password"] for name in users}
    new = {name: secrets.token_hex(32) for name in users}
    for lines in ((old, new), (new, old), (new,)):
        for folder in site.servers:
            for name in users:
                text = "".join(f"{line[name]}\n" for line in lines)
                (folder / f"secrets/{name}.password").write_text(text)
        (site.controller / "secrets/distjob.password").write_text(lines[0]["distjob"])
        site.follow("Change a password")
    assert_has_hold(site)
    for name, user in users.items():
        for port in (SERVER, SENTINEL):
            with pytest.raises(redis.AuthenticationError):
                ask(site, site.addresses[0], port, "PING", username=user, password=old[name])

    for text in ("", "\n", "short\n"):
        (site.servers[0] / "secrets/peer.password").write_text(text)
        assert "needs 16 or more" in refusal(site, 0, f"{REDISCTL} run-server")


def image_for(tag):
    """Return the official image with ``tag`` if the run uses official ones, else a substitute."""
    if image_of("redis") != official("redis"):
        return built_image("redis", UPGRADE[tag])
    subprocess.run(["docker", "pull", "--quiet", f"redis:{tag}"], check=True, timeout=300)
    return f"redis:{tag}"


def test_jobs_without_an_owner_stay_during_the_upgrade_from_redis_7(tmp_path, request):
    # The steps change only the tag. A private repository keeps substitutes out of the official one.
    repository = f"{name_of_this_run()}/redis"
    for tag in UPGRADE:
        output(["docker", "tag", image_for(tag), f"{repository}:{tag}"])
        request.addfinalizer(partial(output, ["docker", "rmi", f"{repository}:{tag}"]))

    with deployed("redis", tmp_path, pinned=f"{repository}:7") as site:
        site.on_controller("distjob hold held --reason disk --config distjob.yaml")
        with distjob.connect(site.config) as jobs:
            backup = jobs.begin_async("vm", "backup")
            backup.set_phase("copy")
            backup.detach()
            site.follow("Back up")
            printed = site.follow("Upgrade from Redis 7", "../CHANGELOG.md")
            assert re.findall(r"redis_version:(\d+)", printed) == ["8"] * 3
            jobs.begin("other", "modify", wait=120).end()  # waits for the end of the pause
            with jobs.adopt("vm", "backup") as adopted:
                assert (adopted.phase, adopted.token > backup.token) == ("copy", True)
        assert_has_hold(site)
