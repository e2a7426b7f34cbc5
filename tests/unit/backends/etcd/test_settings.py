"""Validation of the etcd settings, and hiding of the password."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from distjob.backend.threads import Threads
from distjob.config import load
from distjob.errors import ConfigError
from distjob_etcd import EtcdSettings
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.settings import _WithClient
from support.backends.etcd import open_etcd

SECRET = "s3cret-p@ss"


def read(**settings: object) -> EtcdSettings:
    return msgspec.convert(settings, EtcdSettings)


@pytest.mark.parametrize(
    "endpoint",
    [
        "localhost:2379",
        "https://etcd-1.example:2379",
        "http://10.0.0.1:1",
        "[::1]:2379",
        "h_1:65535",
    ],
)
def test_valid_endpoint_is_accepted(endpoint: str) -> None:
    assert read(endpoints=[endpoint]).endpoints == (endpoint,)


@pytest.mark.parametrize(
    "endpoints",
    [
        [],
        ["localhost:"],
        [":2379"],
        ["ftp://x:1"],
        ["a:1,b:2"],
        ["u:p@h:1"],
        ["h:1/x"],
    ],
)
def test_invalid_endpoints_are_rejected(endpoints: list[str]) -> None:
    with pytest.raises(msgspec.ValidationError):
        read(endpoints=endpoints)


def test_endpoint_without_a_port_has_the_client_port_of_etcd() -> None:
    settings = read(endpoints=["a", "a:2379", "http://b/", "[::1]", "c:7"])
    assert settings.names == ("a:2379", "b:2379", "[::1]:2379", "c:7")


def test_scheme_in_upper_case_turns_tls_on() -> None:
    settings = read(endpoints=["HTTPS://a", "https://b:7"])
    assert (settings.secure, settings.names) == (True, ("a:2379", "b:7"))


def test_repr_hides_the_password() -> None:
    settings = read(user="distjob", password=SECRET)
    assert SECRET not in repr(settings)
    assert "***" in repr(settings)
    assert "password" not in repr(read())


ENDPOINT = "must be host:port, such as localhost:2379, or https://host:port for TLS"
TLS = "requires TLS: all etcd.endpoints must begin with https://"


@pytest.mark.parametrize(
    ("settings", "key", "message"),
    [
        ({"endpoints": ["a:1", "b:"]}, "endpoints[1]", ENDPOINT),
        ({"endpoints": [f"u:{SECRET}@h:1"]}, "endpoints[0]", ENDPOINT),
        ({"endpoints": [1]}, "endpoints[0]", f"{ENDPOINT}, got a whole number"),
        ({"endpoints": ["a:0"]}, "endpoints", "the port after ':' must be a number"),
        ({"endpoints": ["a:65536"]}, "endpoints", "the port after ':' must be a number"),
        (
            {"endpoints": ["https://a:1", "b:1"]},
            "endpoints",
            "must all begin with https:// or none",
        ),
        ({"ca_file": SECRET}, "ca_file", TLS),
        ({"server_name": SECRET}, "server_name", TLS),
        ({"endpoints": ["https://a:1"], "cert_file": SECRET}, "cert_file", "requires etcd.key_fi"),
        ({"endpoints": ["https://a:1"], "key_file": SECRET}, "key_file", "requires etcd.cert_fi"),
        ({"password": SECRET}, "password", "requires etcd.user"),
        ({"user": "a\0b"}, "user", "must be text of at most 4096 characters, none of them NUL"),
    ],
)
def test_invalid_setting_error_names_the_key_and_hides_secrets(
    settings: dict[str, object], key: str, message: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        load({"etcd": settings})
    assert str(caught.value).startswith(f"settings: etcd.{key}: {message}")
    assert SECRET not in str(caught.value)


def test_missing_ca_file_raises_config_error() -> None:
    settings = read(endpoints=["https://a:1"], ca_file="/no/such.pem")
    with pytest.raises(ConfigError, match=r"/no/such\.pem"):
        open_etcd(settings, "ns")


def test_ca_file_that_is_not_pem_raises_config_error(tmp_path: Path) -> None:
    file = tmp_path / "ca.pem"
    file.write_text("no certificate", encoding="utf-8")
    settings = read(endpoints=["https://127.0.0.1:1"], ca_file=str(file), timeout=0.3)
    with pytest.raises(ConfigError, match=r"etcd\.ca_file.*PEM"):
        open_etcd(settings, "ns")


def test_each_client_shuffles_the_members() -> None:
    """Shuffling spreads clients over the members. Each member must appear exactly once."""
    endpoints = [f"h{number}:2379" for number in range(8)]
    settings = read(endpoints=[*endpoints, "http://h3:2379/"])
    orders = set()
    for _ in range(10):
        members = Cluster.from_settings(settings, Threads()).members
        orders.add(tuple(member.name for member in members))
    assert all(sorted(order) == endpoints for order in orders)
    assert len(orders) > 1


def test_client_key_is_rejected_in_a_file_and_repr_hides_the_password(tmp_path: Path) -> None:
    file = tmp_path / "distjob.yaml"
    file.write_text("backend: etcd\netcd: {client: x}\n", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"etcd\.client: unknown key"):
        load(file)
    shown = repr(_WithClient(client=print, password=SECRET, user="u"))
    assert SECRET not in shown
    assert "client=" in shown


def test_settings_and_promises_load_without_grpcio() -> None:
    script = (
        "import sys\n"
        "sys.modules['grpc'] = sys.modules['hpack'] = sys.modules['google.protobuf'] = None\n"
        "from distjob_etcd import backend\n"
        "backend.settings(); print(sorted(backend.promises))\n"
    )
    process = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert process.stdout.strip() == "['cluster', 'single']"
