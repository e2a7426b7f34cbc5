"""The ``zookeeper`` settings: validation, the hidden password, and loading without kazoo."""

from __future__ import annotations

import subprocess
import sys

import msgspec
import pytest

from distjob.config import load
from distjob.errors import ConfigError
from distjob_zookeeper import backend
from distjob_zookeeper.client.factory import client_factory
from distjob_zookeeper.settings import ZookeeperSettings, full_timeout


def test_the_password_is_hidden() -> None:
    settings = ZookeeperSettings(user="distjob", password="s3cret")
    assert repr(settings) == "ZookeeperSettings(user='distjob', password='***')"
    assert "s3cret" not in f"{settings} {settings!r}"


@pytest.mark.parametrize(
    "section",
    [
        {"hosts": ""},
        {"hosts": "a b"},
        {"hosts": "a,,b"},
        {"hosts": "user:secret@host"},
        {"hosts": ["a", "b"]},
        {"timeout": 0},
        {"timeout": 3600},
        {"user": "a:b"},
        {"auth": "kerberos"},
        {"tls": "yes"},
        {"ca_file": "a\0b"},
        {"host": "a"},
    ],
)
def test_invalid_section_fails_validation(section: dict[str, object]) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(section, ZookeeperSettings)


@pytest.mark.parametrize(
    ("hosts", "addresses", "chroot"),
    [
        ("a", [("a", 2181)], ""),
        ("a:1,b:2", [("a", 1), ("b", 2)], ""),
        ("a:1,[::1]:2/x//y/", [("a", 1), ("::1", 2)], "/x/y"),
    ],
)
def test_hosts_are_split_into_addresses_and_chroot(
    hosts: str, addresses: list[tuple[str, int]], chroot: str
) -> None:
    settings = msgspec.convert({"hosts": hosts}, ZookeeperSettings)
    make_client, parsed_chroot = client_factory(settings, 20.0)
    client = make_client()
    assert (client.hosts, parsed_chroot) == (addresses, chroot)
    assert client.chroot == ""


HOSTS_MESSAGE = "must be like zk1:2181,zk2:2181,zk3:2181/chroot"
TLS_MESSAGE = "requires TLS: set zookeeper.tls"


@pytest.mark.parametrize(
    ("section", "key", "message"),
    [
        ({"hosts": ""}, "hosts", HOSTS_MESSAGE),
        ({"hosts": "a b"}, "hosts", HOSTS_MESSAGE),
        ({"hosts": ["a b", "c"]}, "hosts", HOSTS_MESSAGE),
        ({"hosts": []}, "hosts", HOSTS_MESSAGE),
        ({"hosts": [1]}, "hosts[0]", "must be text, got a whole number"),
        ({"hosts": "a:secret@b"}, "hosts", HOSTS_MESSAGE),
        ({"hosts": "/only"}, "hosts", HOSTS_MESSAGE),
        ({"hosts": "a:port"}, "hosts", "the port after ':' must be a number"),
        ({"hosts": "a:1,b:2:3"}, "hosts", "the port after"),
        ({"hosts": "a:99999999"}, "hosts", "the port after"),
        ({"hosts": "[::1:2181"}, "hosts", "a host must be a name"),
        ({"hosts": "a/../b"}, "hosts", "the chroot (after the first '/') must not contain '.'"),
        ({"password": "secret"}, "password", "requires zookeeper.user"),
        ({"auth": "sasl"}, "auth", "sasl requires a user: set zookeeper.user"),
        ({"user": "a:b"}, "user", "must be text of at most 255 characters, none of them ':'"),
        ({"ca_file": "/secret"}, "ca_file", TLS_MESSAGE),
        ({"cert_file": "/secret"}, "cert_file", TLS_MESSAGE),
        ({"tls": True, "key_file": "/secret"}, "key_file", "requires zookeeper.cert_file"),
    ],
)
def test_error_names_the_key_and_the_rule_but_no_secret(
    section: dict[str, object], key: str, message: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        load({"zookeeper": section})
    assert str(caught.value).startswith(f"settings: zookeeper.{key}: {message}")
    assert "secret" not in str(caught.value)


def test_settings_and_guarantees_load_without_kazoo() -> None:
    code = (
        "import sys; sys.modules['kazoo'] = None; import distjob_zookeeper as z; "
        "print(z.backend.settings().hosts, *z.backend.promises)"
    )
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True
    )
    assert process.stdout.split() == ["localhost:2181", "single", "ensemble"]


def test_guarantees_depend_on_the_topology() -> None:
    single, ensemble = backend.promises["single"], backend.promises["ensemble"]
    assert (single.failover, ensemble.failover) == ("none", "quorum")
    assert single.durable
    assert single.versions_survive_loss
    assert not ensemble.versions_survive_loss


def test_zookeeper_session_outlives_the_distjob_session() -> None:
    """The timeout covers twice 0.9 TTL that the leader may miss, plus half a default tick."""
    for ttl in (0.5, 3.0, 10.0, 20.0):
        assert full_timeout(ttl) >= 2 * 0.9 * ttl + 1.5
    assert full_timeout(21.0) <= 20 * 2.0, "the maximum of a server with a tickTime of 2 s"
