"""Doctor reports unsafe logins and persistence, and the commands in its advice cure them."""

import json
import re
import tempfile
from pathlib import Path

import pytest
import redis

import distjob
from support.backends.redis import shipped_acl, shipped_rules
from support.cli import invoke
from support.fixtures.stores import create_namespace
from support.production import blocks_of, shell
from support.servers import DEPLOY
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

ADMIN, PASSWORD = "admin-secret", "distjob-secret"
USERS = shipped_acl(admin=ADMIN, distjob=PASSWORD)
SENTINEL_USERS = shipped_acl("sentinel.users.acl", admin=ADMIN, distjob=PASSWORD)
OPERATOR = f"user operator on >{ADMIN} ~* &* +@all\n"
DURABLE = (
    "appendonly yes",
    "appendfsync always",
    "repl-diskless-sync-delay 0",
    "repl-timeout 10",
    "repl-ping-replica-period 2",
)
WAIT = 90

pytestmark = [pytest.mark.third_tier, pytest.mark.timeout(300)]


def without_default(users):
    return users.partition("\n")[2]


@pytest.fixture
def start(request, tmp_path):
    """A function that starts a server or sentinel with a configuration file and an ACL file."""

    def start(*lines, users=USERS, flags=()):
        folder = Path(tempfile.mkdtemp(dir=tmp_path))
        (folder / "users.acl").write_text(users + OPERATOR)
        (folder / "conf").write_text("\n".join([f"aclfile {folder}/users.acl", *lines, ""]))
        server = redis_process(process_plan("redis"), folder, *flags, config=folder / "conf")
        request.addfinalizer(server.kill)
        server.answers = lambda: "+PONG" in server.ask(f"AUTH operator {ADMIN}\r\nPING")
        server.wait_until_ready()
        return server

    return start


@pytest.fixture
def doctor(tmp_path):
    """A function that runs ``doctor --strict``, and returns its objections or its notes."""

    def doctor(section, *, notes=False):
        file = tmp_path / "distjob.yaml"
        file.write_text(json.dumps(create_namespace({"redis": section})))
        result = invoke("doctor", "--strict", "--json", "--config", str(file))
        findings = json.loads(result.stdout)["findings"]
        objections = [found for found in findings if found["level"] != "ok"]
        assert bool(result.exit_code) == bool(objections)
        if notes:
            return str([found["what"] for found in findings if "not checked" in found["what"]])
        return [found for found in objections if not re.match("round trip|a waiter", found["what"])]

    return doctor


def as_user(server, user="distjob", password=PASSWORD, database=0):
    return {"url": f"redis://{user}:{password}@{server.address}/{database}"}


def run(server, *command):
    with redis.Redis.from_url(as_user(server, "operator", ADMIN)["url"], protocol=2) as client:
        return client.execute_command(*command)


def follow(finding, *servers, password=ADMIN):
    """Run the commands that the advice quotes, with the words that a shell would pass on."""
    for server in servers:
        for command in re.findall(r"`([^`]+)`", finding["advice"]):
            with tempfile.TemporaryDirectory() as folder:
                words = shell("printf '%s\\n' " + command.replace("PASSWORD", password), folder)
            run(server, *words.stdout.splitlines())
            until(lambda server=server: not is_rewriting(server), WAIT)


def is_rewriting(server):
    info = run(server, "INFO")
    return info.get("aof_rewrite_in_progress") or info.get("aof_rewrite_scheduled")


def restart(*servers):
    for server in servers:
        server.kill()
        server.start()


def hold(server):
    create_namespace({"redis": as_user(server)})
    assert invoke("hold", "vm", "--reason", "x", "--store", as_user(server)["url"]).exit_code == 0


def assert_has_hold(server):
    with distjob.connect({"redis": as_user(server), "disposable": True}) as jobs:
        assert [status.vm for status in jobs.list()] == ["vm"]


def test_strict_passes_as_the_shipped_user_and_notes_what_it_cannot_see(start, doctor):
    server = start(*DURABLE)
    assert server.ask("PING").startswith("-NOAUTH")
    assert doctor(as_user(server)) == []
    assert re.search("appendfsync.*default user", doctor(as_user(server), notes=True))
    assert doctor(as_user(server, "default", ADMIN)) == []


def test_doctor_does_not_deny_a_durability_that_it_cannot_see(start):
    output = invoke("doctor", "--store", as_user(start(*DURABLE))["url"]).stdout
    assert "survives a restart only with appendfsync always" in output


def test_doctor_prints_its_json_during_a_pause_longer_than_its_ttl(start, doctor):
    server = start(*DURABLE)
    with distjob.connect(
        {"redis": as_user(server), "session": {"ttl": 600}, "disposable": True}
    ) as jobs:
        jobs.begin("vm", "modify").end()
    restart(server)
    [finding] = doctor(as_user(server))
    assert "pause" in finding["what"]


@pytest.mark.parametrize("file", sorted(DEPLOY.rglob("*.acl")), ids=lambda path: path.name)
def test_redis_refuses_each_shipped_user_until_it_has_a_password(start, file):
    server = start()
    for line in file.read_text().splitlines():
        with pytest.raises(redis.ResponseError, match="password hash"):
            run(server, "ACL", "SETUSER", *line.split()[1:])


@pytest.mark.parametrize("source", ["doctor", "manual"])
def test_enabling_the_append_only_file_keeps_all_keys(start, doctor, source):
    server = start("appendonly no")
    hold(server)
    run(server, "SET", "other", "kept")
    [finding] = doctor(as_user(server))
    if source == "doctor":
        follow(finding, server)
    else:
        blocks = blocks_of("reference/stores/redis.md", "Enable the append-only file")
        cli = f"redis-cli -p {server.port} -a {ADMIN}"
        server.exec("sh", "-ec", "".join(blocks).replace("redis-cli", cli))
    restart(server)
    assert_has_hold(server)
    assert run(server, "GET", "other") == b"kept"
    assert doctor(as_user(server, "operator", ADMIN)) == []


def test_warning_at_connect_refers_to_the_safe_steps(start, caplog):
    distjob.connect({"redis": as_user(start("appendonly no")), "disposable": True}).close()
    assert "run 'distjob doctor'" in caplog.text
    assert "appendonly yes" not in caplog.text


@pytest.mark.parametrize("line", ["appendfsync everysec", "no-appendfsync-on-rewrite yes"])
def test_remedy_for_late_syncs_outlasts_a_restart(start, doctor, line):
    server = start(*DURABLE, line)
    [finding] = doctor(as_user(server, "operator", ADMIN))
    follow(finding, server)
    restart(server)
    assert doctor(as_user(server, "operator", ADMIN)) == []


@pytest.mark.parametrize("rules", ["off", "off +@all", "off ~* +@all -zadd", "on nopass +ping"])
def test_remedy_for_the_default_user_keeps_the_data_and_opens_nothing(start, doctor, rules):
    server = start(*DURABLE, users=f"user default {rules}\n{without_default(USERS)}")
    if run(server, "INFO")["redis_version"].startswith("6."):
        pytest.skip("ACL DRYRUN needs Redis 7")
    hold(server)
    [finding] = doctor(as_user(server, "operator", ADMIN))
    assert finding["level"] == "danger"
    follow(finding, server)
    restart(server)
    assert_has_hold(server)
    assert server.ask("PING").startswith("-NOAUTH")
    assert doctor(as_user(server, "operator", ADMIN)) == []


def test_remedy_closes_a_server_whose_acl_file_cancels_requirepass(start, doctor):
    server = start(*DURABLE, f"requirepass {ADMIN}", users=without_default(USERS))
    hold(server)
    [finding] = doctor(as_user(server))
    assert "without a password" in finding["what"]
    with server.connect() as anonymous:
        follow(finding, server)
        assert anonymous.recv(1) == b""
    restart(server)
    assert server.ask("PING").startswith("-NOAUTH")
    assert_has_hold(server)
    assert doctor(as_user(server)) == []


def test_each_open_node_of_a_cluster_is_reported(redis_cluster, fresh_namespace, tmp_path):
    hosts = [node.address for node in redis_cluster.primaries()]
    section = {"cluster": {"hosts": hosts}, "user": "distjob", "password": PASSWORD}
    file = tmp_path / "distjob.yaml"
    file.write_text(
        json.dumps({"namespace": fresh_namespace, "redis": section, "disposable": True})
    )
    try:
        for node in redis_cluster.nodes:
            node.ask("ACL SETUSER distjob", f">{PASSWORD}", *shipped_rules("cluster.users.acl"))
        assert invoke("doctor", "--config", str(file)).stdout.count("also serves") == len(hosts)
    finally:
        for node in redis_cluster.nodes:
            node.ask("ACL DELUSER distjob")


@pytest.mark.parametrize("login", [("distjob", "change-this-password"), ("operator", ADMIN)])
def test_remedy_revokes_the_published_example_password(start, doctor, login):
    server = start(*DURABLE, users=shipped_acl(admin=ADMIN, distjob="change-this-password"))
    [finding] = doctor(as_user(server, *login))
    follow(finding, server, password=PASSWORD)
    restart(server)
    assert server.ask("AUTH distjob change-this-password").startswith("-WRONGPASS")
    assert doctor(as_user(server)) == []


def test_only_many_foreign_keys_in_the_same_database_are_reported(start, doctor):
    server = start(*DURABLE)
    fill = "for i = 1, 40000 do redis.call('SET', ARGV[1] .. i, '') end"
    run(server, "EVAL", fill, 0, "distjob:{other}:vm:")
    assert doctor(as_user(server)) == []
    run(server, "EVAL", fill, 0, "result:")
    [finding] = doctor(as_user(server))
    assert "keys of other programs" in finding["what"]
    assert doctor(as_user(server, database=1)) == []


def await_replicas(primary, count):
    until(lambda: str(run(primary, "INFO")).count("'online'") == count, WAIT)


def test_min_replicas_is_reported_only_if_it_blocks_a_promoted_server(start, doctor):
    primary = start(*DURABLE, "min-replicas-to-write 1")
    for _ in range(2):
        start(f"masterauth {ADMIN}", f"replicaof {primary.host} {primary.port}")
    await_replicas(primary, 2)
    assert doctor(as_user(primary, "operator", ADMIN)) == []
    assert "min-replicas-to-write" in doctor(as_user(primary), notes=True)
    run(primary, "CONFIG", "SET", "min-replicas-to-write", 2)
    [finding] = doctor(as_user(primary, "operator", ADMIN))
    assert "refuses every job" in finding["what"]


class Group:
    """A primary, its replicas and three sentinels, with the logins that the manual gives them."""

    def __init__(self, start, replicas=1):
        self.primary = primary = start(*DURABLE, f"masterauth {ADMIN}")
        address = f"{primary.host} {primary.port}"
        replica = *DURABLE, f"masterauth {ADMIN}", f"replicaof {address}"
        self.servers = [primary, *(start(*replica) for _ in range(replicas))]
        await_replicas(primary, replicas)
        lines = (
            f"sentinel monitor distjob {address} 2",
            "sentinel down-after-milliseconds distjob 2000",
            "sentinel failover-timeout distjob 3000",
            f"sentinel auth-pass distjob {ADMIN}",
            f"sentinel sentinel-pass {ADMIN}",
        )
        self.sentinels = [
            start(*lines, users=SENTINEL_USERS, flags=["--sentinel"]) for _ in range(3)
        ]
        until(lambda: all("'sentinels': 3" in str(run(s, "INFO")) for s in self.sentinels), WAIT)
        login = {"user": "distjob", "password": PASSWORD}
        self.section = login | {"sentinel": login | {"hosts": [s.address for s in self.sentinels]}}


@pytest.mark.parametrize(
    ("place", "commands", "problem"),
    [
        ("servers", "CONFIG SET min-replicas-to-write 1", "refuses every job"),
        ("servers", "CONFIG SET masterauth wrong; CLIENT KILL TYPE master", "has no replica"),
        ("sentinels", "ACL SETUSER default nopass", "without a password"),
        ("sentinels", "SENTINEL SET distjob auth-pass wrong", "log in to Redis"),
        ("sentinels", "SENTINEL CONFIG SET sentinel-pass wrong", "log in to the sentinel"),
    ],
)
def test_sentinels_fail_over_after_the_remedy(start, doctor, place, commands, problem):
    group = Group(start)
    nodes = getattr(group, place)
    for node in nodes:
        for command in commands.split(";"):
            run(node, *command.split())
    findings = []

    def is_reported():
        findings.extend(found for found in doctor(group.section) if problem in found["what"])
        return findings

    until(is_reported, WAIT)
    follow(findings[0], *nodes)
    until(lambda: doctor(group.section) == [], WAIT)
    with distjob.connect({"redis": group.section, "disposable": True}) as jobs:
        [primary] = [one for one in group.servers if run(one, "INFO")["role"] == "master"]
        await_replicas(primary, 1)
        primary.kill()
        jobs.begin("vm", "modify", wait=WAIT).end()


def test_sentinel_user_of_earlier_releases_gets_a_note(start, doctor):
    group = Group(start)
    rules = [r for r in shipped_rules("sentinel.users.acl") if r != "+sentinel|sentinels"]
    run(group.sentinels[0], "ACL", "SETUSER", "distjob", *rules)
    assert doctor(group.section) == []
    assert "the other sentinels" in doctor(group.section, notes=True)


def test_documented_password_change_keeps_a_held_job(start, tmp_path):
    server, file = start(*DURABLE), tmp_path / "password"
    login = f"{Path(process_plan('redis').target).with_name('redis-cli')} -p {server.port}"
    variables = {"REDISCLI_AUTH": ADMIN, "OLD": PASSWORD, "NEW": "new", **process_plan("redis").env}
    add, remove = blocks_of("reference/stores/redis.md", "Change the password on your own servers")
    file.write_text(PASSWORD)
    section = {"url": f"redis://{server.address}", "user": "distjob", "password_file": str(file)}
    with (
        distjob.connect({"redis": section, "disposable": True}) as jobs,
        jobs.begin("vm", "modify") as lease,
    ):
        shell(add.replace("redis-cli", login), tmp_path, **variables)
        file.write_text("new")
        shell(remove.replace("redis-cli", login), tmp_path, **variables)
        assert run(server, "CLIENT", "KILL", "USER", "distjob")
        jobs.begin("other", "modify").end()
        lease.check(ask=True)
    restart(server)
    assert server.ask(f"AUTH distjob {PASSWORD}").startswith("-WRONGPASS")
    assert server.ask("AUTH distjob new").startswith("+OK")


def test_replication_timeouts_are_reported_on_each_server(start, doctor):
    group = Group(start)
    as_operator = group.section | {"user": "operator", "password": ADMIN}
    assert doctor(as_operator) == []
    for server in group.servers:
        for name, value in ("repl-timeout", 60), ("repl-ping-replica-period", 10):
            run(server, "CONFIG", "SET", name, value)
            [finding] = doctor(as_operator)
            assert f"{server.address} has {name} {value}" in finding["what"]
            follow(finding, *group.servers)
            assert doctor(as_operator) == []
    assert doctor(group.section) == []
    assert "read repl-timeout" in doctor(group.section, notes=True)


def test_async_job_that_was_confirmed_without_a_silent_replica_survives_a_failover(start):
    group = Group(start, replicas=2)
    primary, silent, healthy = group.servers
    until(lambda: all("'slaves': 2" in str(run(s, "INFO")) for s in group.sentinels), WAIT)
    settings = {"redis": group.section, "disposable": True}
    with distjob.connect(settings) as jobs:
        silent.pause()
        jobs.begin_async("vm", "snapshot", wait=WAIT).detach()
    primary.kill()
    silent.kill()  # as after a power failure; a resumed process would read the buffered writes
    silent.start()
    until(lambda: run(healthy, "INFO")["role"] == "master", WAIT)
    with distjob.connect(settings) as jobs:
        assert not jobs.status("vm").idle
