"""Diagnoses are true, and following their advice or the manual cures the whole problem."""

import base64
import re
import select
import socket
from contextlib import contextmanager

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import make_acl, make_digest_acl

from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import ABSENT
from distjob.testing.contract import committed, try_until
from distjob_zookeeper import _access, backend
from support.backends.zookeeper import TTL
from support.production import blocks_of
from support.servers import SUPERUSER
from support.wait import until

PROCEDURE = "Set or change the password"

pytestmark = [pytest.mark.third_tier, pytest.mark.timeout(300)]


@pytest.fixture
def log_in(open_zookeeper, hosts):
    def log_in(password, hosts=hosts, **settings):
        user = "distjob" if password else ""
        return open_zookeeper(hosts, 30.0, user=user, password=password, timeout=15.0, **settings)

    return log_in


@pytest.fixture
def superuser(admin):
    admin.add_auth("digest", ":".join(SUPERUSER))
    return admin


@contextmanager
def stranger(hosts, password):
    client = KazooClient(hosts)
    client.start(60)
    try:
        if password:
            client.add_auth("digest", f"distjob:{password}")
        yield client
    finally:
        client.stop()
        client.close()


def problems(store):
    """Return the doctor's warnings and dangers, except the one that every single server gets."""
    found = backend.examine(store)
    return [one for one in found if one.level != "ok" and "only one server:" not in one.what]


def fill(store):
    session = store.open_session(TTL, "me")
    committed(store, "vm", b"kept", session)
    store.commit_range("things", "name", ABSENT, b"kept", session)
    store.close_session(session)
    store.close()


def tree(client, path):
    yield path
    for name in client.get_children(path):
        yield from tree(client, f"{path}/{name}")


def set_password(node, layout, old, new):
    variables, commands = blocks_of("reference/stores/zookeeper.md", PROCEDURE)
    server = "127.0.0.1:2181" if node.kind == "docker" else node.address
    values = {"SERVER": server, "NODE": layout.root, "OLD": old, "NEW": new}
    variables = re.sub(r"(\w+)=\S+", lambda found: f"{found[1]}='{values[found[1]]}'", variables)
    node.exec("sh", "-ec", variables + commands)


@pytest.mark.parametrize(
    ("old", "login"),
    [("", "distjob:new one"), ("old", "distjob:old"), ("lost", ":".join(SUPERUSER))],
    ids=["no user", "known password", "lost password"],
)
def test_printed_procedure_leaves_only_the_new_password(
    zookeeper_server, hosts, log_in, layout, superuser, old, login
):
    fill(log_in(old))
    if old:
        with pytest.raises(ConfigError, match=PROCEDURE):
            log_in("new one")
    else:
        assert any(PROCEDURE in finding.advice for finding in backend.examine(log_in("")))

    set_password(zookeeper_server, layout, login, "distjob:new one")

    store = log_in("new one")
    assert problems(store) == []
    assert store.read("vm").value == store.read_range("things", "name").value == b"kept"
    committed(store, "vm", b"changed", store.open_session(TTL, "me"))
    with stranger(hosts, old) as client:
        for path in tree(superuser, layout.root):
            with pytest.raises(NoAuthError):
                client.get(path)
            with pytest.raises(NoAuthError):
                client.set(path, b"")


OWN = make_digest_acl("distjob", "secret", all=True)
OTHER = make_digest_acl("distjob", "former", all=True)


@pytest.mark.parametrize(
    ("acl", "message"),
    [
        ([OWN, make_acl("world", "anyone", read=True)], "without a login may read {}"),
        ([OWN, make_acl("world", "anyone", write=True)], "without a login may change {}"),
        ([OWN, make_acl("ip", "192.0.2.0/24", all=True)], "without a login may change {}"),
        ([OWN, OTHER], "another password of the user distjob"),
        ([OTHER], "no access to {}"),
        ([make_digest_acl("distjob", "secret", admin=True)], "no access to {}"),
    ],
    ids=["readable", "writable", "address", "two passwords", "other password", "unreadable"],
)
def test_doctor_reports_one_wrong_acl_until_its_advice_is_followed(
    zookeeper_server, log_in, layout, superuser, acl, message
):
    fill(log_in("secret"))
    superuser.set_acls(path := layout.range_value("things", "name"), acl)
    [finding] = problems(store := log_in("secret"))
    assert message.format(path) in finding.what
    assert PROCEDURE in finding.advice
    set_password(zookeeper_server, layout, "distjob:former", "distjob:secret")
    assert problems(store) == []


def test_what_doctor_has_not_checked_is_a_note(log_in, monkeypatch):
    monkeypatch.setattr(_access, "MAX_NODES", 1)
    store = log_in("secret", client={"auth_data": [("digest", "distjob:secret")]})
    assert problems(store) == []
    assert sum(finding.what.startswith("not checked") for finding in backend.examine(store)) == 2


def test_doctor_reports_a_server_that_ignores_acls(spawn_zookeeper, log_in):
    [finding] = problems(log_in("secret", spawn_zookeeper({"skipACL": "yes"}).hosts))
    assert "ignores ACLs" in finding.what


def test_advice_for_sasl_names_every_setting_that_the_server_needs(
    spawn_zookeeper, log_in, tmp_path
):
    jaas = tmp_path / "jaas.conf"
    module = "org.apache.zookeeper.server.auth.DigestLoginModule"
    jaas.write_text(f'Server {{ {module} required user_distjob="secret"; }};\n')
    jvm = "-Djava.security.auth.login.config={dir}/jaas.conf -Dzookeeper.fips-mode=false"
    with pytest.raises(ConfigError, match="JAAS") as caught:
        log_in("secret", auth="sasl")
    [(key, value)] = re.findall(r"([\w.]+)=([\w.]+)", str(caught.value))
    with pytest.raises(ConfigError, match=f"{key}={value}"):
        log_in("secret", spawn_zookeeper({}, [jaas], jvm).hosts, auth="sasl")
    node = spawn_zookeeper({key: value}, [jaas], jvm)
    assert problems(log_in("secret", node.hosts, auth="sasl")) == []


def test_full_server_is_not_said_to_use_tls(spawn_zookeeper, open_zookeeper, monkeypatch):
    node = spawn_zookeeper({"maxClientCnxns": "1"})
    try_until(lambda: open_zookeeper(node.hosts, 30.0, timeout=15.0))
    create_connection = socket.create_connection

    def connect_and_await_the_reset(*args, **kwargs):
        sock = create_connection(*args, **kwargs)
        assert select.select([sock], [], [], 60)[0]
        # A proxy, such as Docker's, only closes. A write then causes the reset.
        with pytest.raises(ConnectionError):
            until(lambda: sock.sendall(b"x"))
        return sock

    monkeypatch.setattr(socket, "create_connection", connect_and_await_the_reset)
    with pytest.raises(BackendUnavailable, match="maxClientCnxns"):
        open_zookeeper(node.hosts)


def test_server_without_a_majority_is_not_said_to_lack_a_command(zookeeper_cluster, log_in, hosts):
    alone, *others = zookeeper_cluster.nodes
    for node in others:
        node.kill()
    until(lambda: "not currently serving" in alone.ask("srvr"))
    found = problems(log_in("", f"{hosts},{alone.hosts}"))
    assert any(f"{alone.address} is not serving" in finding.what for finding in found)
    assert not any("whitelist" in finding.advice for finding in found)


def test_ensemble_keeps_the_data_of_a_single_server_if_its_folders_are_copied(
    spawn_zookeeper, zookeeper_cluster, log_in, tmp_path
):
    single = spawn_zookeeper()
    store = log_in("secret", single.hosts)
    assert any("copy its version-2 folders" in one.advice for one in backend.examine(store))
    fill(store)
    for index, folder in enumerate(single._folders):
        text = single.exec("sh", "-ec", f"cd {folder}/version-2; tar -cf - . | base64")
        (archive := tmp_path / "data.tar").write_bytes(base64.b64decode(text))
        for node in zookeeper_cluster.nodes:
            unpack = f"rm -rf backup; mkdir backup; tar -C backup -xf {node.copy_in(archive)}"
            node.exec("sh", "-ec", f"cd {node._folders[index]}; {unpack}")
    # Without the pings, and with the leader last, no server writes to the new folders.
    leader = zookeeper_cluster.leader()
    with zookeeper_cluster.without_pings():
        for node in sorted(zookeeper_cluster.nodes, key=lambda node: node is leader):
            node.restore()
        for node in zookeeper_cluster.nodes:
            node.machine.start()
        zookeeper_cluster.heal()
    assert log_in("secret", zookeeper_cluster.hosts).read("vm").value == b"kept"
    for node in zookeeper_cluster.nodes:
        assert log_in("secret", node.hosts).guarantees.failover == "quorum"
