"""The ``redis`` settings section: validation, URL parsing and hiding of passwords."""

from __future__ import annotations

import subprocess
import sys

import msgspec
import pytest

from distjob._util.redact import redacted
from distjob.backend.sections import InvalidSetting
from distjob.config import load
from distjob.errors import ConfigError
from distjob_redis import backend
from distjob_redis.layout import Layout
from distjob_redis.settings import (
    ClusterSettings,
    RedisSettings,
    SentinelSettings,
    parse_address,
)
from distjob_redis.url import Url, parse_url


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis://localhost:6379/0", "redis://localhost:6379/0"),
        ("redis://user@host/0", "redis://***@host/0"),
        ("redis://user:secret@host:1/0", "redis://user:***@host:1/0"),
        ("rediss://:secret@host", "rediss://:***@host"),
        ("redis://user:se@cret@host", "redis://user:***@host"),
        ("redis://user:se/cr?et#@host", "redis://user:***@host"),
        ("unix://user:secret@/run/redis.sock", "unix://user:***@/run/redis.sock"),
        ("redis://host/0?password=secret&db=1", "redis://host/0?password=***&db=1"),
        ("rediss://host?db=1&ssl_password=secret", "rediss://host?db=1&ssl_password=***"),
    ],
)
def test_redacted_hides_the_password_in_a_url(url: str, shown: str) -> None:
    assert redacted(url) == shown


@pytest.mark.parametrize("url", ["redis://u:secret@h:1/0", "unix:///r?db=1&password=secret"])
def test_repr_hides_the_password_in_the_url(url: str) -> None:
    settings = RedisSettings(url=url)
    assert redacted(url) in repr(settings)
    assert "secret" not in f"{settings!r} {settings} {load({'redis': {'url': url}})}"
    assert settings.url == url


def test_repr_shows_the_url_and_non_default_values() -> None:
    assert repr(RedisSettings(url="rediss://h", ca_file="/ca.pem", timeout=1.0)) == (
        "RedisSettings(url='rediss://h', timeout=1.0, ca_file='/ca.pem')"
    )
    assert repr(RedisSettings(timeout=1.0)) == (
        "RedisSettings(url='redis://localhost:6379/0', timeout=1.0)"
    )


@pytest.mark.parametrize(
    "section",
    [
        {"url": "http://localhost"},
        {"url": "redis://local host"},
        {"url": ""},
        {"timeout": 0},
        {"timeout": 3600},
        {"timeout": "soon"},
        {"ca_file": "a\0b"},
        {"hosts": "localhost"},
    ],
)
def test_invalid_section_is_rejected(section: dict[str, object]) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(section, RedisSettings)


def test_redis_py_is_not_needed_to_check_settings() -> None:
    """Only opening the store (``source``) imports the library."""
    program = (
        "import sys; sys.modules['redis'] = None\n"
        "import msgspec, distjob_redis\n"
        "msgspec.json.schema(distjob_redis.backend.settings)\n"
        "assert distjob_redis.backend.extra == 'redis'\n"
        "try: distjob_redis.backend.source(distjob_redis.RedisSettings(), 'ns', 1, None, 0)\n"
        "except ImportError: print('fine')"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], check=True, capture_output=True, text=True
    )
    assert result.stdout.strip() == "fine"


HOSTS = ("r1:7000", "[::1]:7001", "r3")


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"sentinel": {"hosts": ["s1"]}, "cluster": {"hosts": ["r1"]}}, "sentinel and cluster"),
        ({"url": "redis://r1", "cluster": {"hosts": ["r1"]}}, "url and cluster cannot be combined"),
        ({"cluster": {"hosts": ["r1"]}, "db": 1}, "db: cannot be set for a cluster"),
        ({"url": "redis://:a@r1", "password": "b"}, "password: is also in redis.url"),
        ({"url": "redis://a:p@r1", "user": "b"}, "user: is also in redis.url"),
        ({"url": "rediss://r1?ssl_ca_certs=/a", "ca_file": "/b"}, "ca_file: is also in redis.url"),
        ({"url": "rediss://r1?ssl_keyfile=/a"}, "key_file: requires redis.cert_file"),
        ({"url": "redis://r1", "user": "u"}, "user: requires a password"),
        ({"url": "redis://r1", "tls": True}, "tls: applies only to sentinel or cluster"),
        ({"sentinel": {"hosts": ["s1"]}, "user": "u"}, "user: requires a password"),
        ({"sentinel": {}}, "hosts"),
        ({"cluster": {"hosts": []}}, "length >= 1"),
        ({"cluster": {"hosts": ["redis://r1"]}}, "matching regex"),
        ({"cluster": {"hosts": ["r1"], "shards": 0}}, ">= 1"),
        ({"sentinel": {"hosts": ["s1"], "name": ""}}, "length >= 1"),
    ],
)
def test_contradictory_or_incomplete_section_is_rejected(
    section: dict[str, object], message: str
) -> None:
    with pytest.raises(msgspec.ValidationError, match=message):
        msgspec.convert(section, RedisSettings)


def test_passwords_of_servers_and_sentinels_are_hidden() -> None:
    settings = RedisSettings(
        sentinel=SentinelSettings(hosts=HOSTS, user="watch", password="secret"),
        user="distjob",
        password="secret",
        tls=True,
    )
    assert repr(settings) == (
        "RedisSettings(sentinel=SentinelSettings(hosts=('r1:7000', '[::1]:7001', 'r3'), "
        "user='watch', password='***'), user='distjob', password='***', tls=True)"
    )


def test_hosts_are_split_into_host_and_port() -> None:
    assert [parse_address(host, 6379) for host in HOSTS] == [
        ("r1", 7000),
        ("::1", 7001),
        ("r3", 6379),
    ]


def test_tls_files_need_tls() -> None:
    for topology in (
        {"url": "redis://r1"},
        {"url": "unix:///run/redis.sock"},
        {"sentinel": SentinelSettings(hosts=HOSTS)},
        {"cluster": ClusterSettings(hosts=HOSTS)},
    ):
        for file in ("ca_file", "cert_file"):
            with pytest.raises(InvalidSetting, match=rf"{file}: requires TLS: .* redis\.tls"):
                RedisSettings(**{file: "/a.pem"}, **topology)
    with pytest.raises(InvalidSetting, match=r"key_file: .*redis\.cert_file"):
        RedisSettings(url="rediss://r1", key_file="/a.key")


@pytest.mark.parametrize(
    ("url", "parts"),
    [
        ("redis://h", Url(host="h", port=6379)),
        ("redis://h/", Url(host="h", port=6379)),
        ("redis://h?db=3", Url(host="h", port=6379, db=3)),
        ("redis://10.0.0.1:1/65535", Url(host="10.0.0.1", port=1, db=65535)),
        ("rediss://[::1]:6380/2", Url(host="::1", port=6380, db=2, tls=True)),
        ("redis://[fe80::1%25eth0]", Url(host="fe80::1%eth0", port=6379)),
        ("redis://u:p@h:7/0", Url(host="h", port=7, user="u", password="p")),
        ("redis://:p@h:7", Url(host="h", port=7, password="p")),
        ("redis://u@h:7", Url(host="h", port=7, user="u")),
        ("redis://u%3A:%40%2F%3F%23%25@h", Url(host="h", port=6379, user="u:", password="@/?#%")),
        ("redis://u:a@b:c@h", Url(host="h", port=6379, user="u", password="a@b:c")),
        ("redis://h?username=u&password=a%26", Url(host="h", port=6379, user="u", password="a&")),
        ("redis://h/2/?db=2", Url(host="h", port=6379, db=2)),
        ("redis://h?socket_timeout=60&retry_on_timeout=yes", Url(host="h", port=6379)),
        ("redis://h?max_connections=3&decode_responses=True", Url(host="h", port=6379)),
        ("redis://h?ssl=false&ssl_cert_reqs=none", Url(host="h", port=6379)),
        ("redis://h?ssl=True", Url(host="h", port=6379, tls=True)),
        ("rediss://h?ssl_cert_reqs=CERT_REQUIRED", Url(host="h", port=6379, tls=True)),
        ("rediss://h?ssl_check_hostname=true", Url(host="h", port=6379, tls=True)),
        ("rediss://h?ssl_ca_certs=%2Fca", Url(host="h", port=6379, tls=True, ca_file="/ca")),
        ("unix:///run/r.sock", Url(path="/run/r.sock")),
        ("unix:///run/a%20b@1.sock?db=2", Url(path="/run/a b@1.sock", db=2)),
        ("unix://u:p@/r.sock", Url(path="/r.sock", user="u", password="p")),
        ("unix:///r.sock?db=1&password=p@q", Url(path="/r.sock", db=1, password="p@q")),
    ],
)
def test_valid_url_is_parsed(url: str, parts: Url) -> None:
    assert parse_url(url) == parts
    load({"redis": {"url": url}})


INVALID_DB = "the database must be a number from 0 to 65535"
NEEDS_ENCODING = "special characters in user and password must be percent-encoded"


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://h", "must be redis://host:6379/0, rediss://"),
        ("redis:/h", "must be redis://host:6379/0, rediss://"),
        ("redis://h /0", "must be redis://host:6379/0, rediss://"),
        ("redis:///0", "the host is missing"),
        ("redis://", "the host is missing"),
        ("redis://:6379/0", "the host is missing"),
        ("redis://u:secret@/0", "the host is missing"),
        ("redis://h:abc/0", "the port after ':' must be a number from 1 to 65535"),
        ("redis://h:/0", "the port after"),
        ("redis://h:0/0", "the port after"),
        ("redis://h:65536/0", "the port after"),
        ("redis://h:١/0", "the port after"),
        ("redis://h:1:2/0", "the port after"),
        ("redis://::1/0", "the host is missing"),
        ("redis://fe80::1/0", "the port after"),
        (
            "redis://[::1/0",
            "a host must be a name, an IPv4 address, or an IPv6 address in brackets",
        ),
        ("redis://[x]/0", "a host must be a name"),
        ("redis://h%20x/0", "a host must be a name"),
        ("redis://h/prod", INVALID_DB),
        ("redis://h/1/2", INVALID_DB),
        ("redis://h/-1", INVALID_DB),
        ("redis://h/65536", INVALID_DB),
        ("redis://h/١", INVALID_DB),
        ("redis://h?db=x", INVALID_DB),
        ("unix:///r.sock?db=", INVALID_DB),
        ("redis://h/0?db=1", "has the database twice"),
        ("redis://h?db=0&db=1", "has the option 'db' twice"),
        ("redis://u@h?username=u", "has the user or the password twice"),
        ("redis://:secret@h?password=secret", "has the user or the password twice"),
        ("rediss://h?ssl=false", "has the option 'ssl', which contradicts rediss://"),
        ("unix:///r.sock?ssl=true", "has the option 'ssl', which contradicts unix://"),
        ("redis://h?ssl_cert_reqs=required", "but no TLS: begin it with rediss://"),
        ("rediss://h/0?ssl_cert_reqs=none", "against the CA in redis.ca_file"),
        ("rediss://h/0?ssl_cert_reqs=CERT_NONE", "has an unsafe value of 'ssl_cert_reqs'"),
        ("rediss://h/0?ssl_check_hostname=False", "has an unsafe value of 'ssl_check_hostname'"),
        ("rediss://h/0?ssl_ca_certs=%00", "must not contain NUL"),
        ("redis://h?secret", "has an unknown option after the '?'"),
        ("redis://h?sentinel=primary", "has an unknown option"),
        ("redis://h?pasword=secret", "did you mean 'password'?"),
        ("redis://u:sec/ret@h", NEEDS_ENCODING),
        ("redis://u:sec?ret@h", NEEDS_ENCODING),
        ("redis://u:sec#ret@h", NEEDS_ENCODING),
        ("redis://u:s@ec/ret@h", NEEDS_ENCODING),
        ("redis://h/0#0", NEEDS_ENCODING),
        ("unix://u:sec/ret@/r.sock", NEEDS_ENCODING),
        ("unix://u:s@ec/ret@/r.sock", NEEDS_ENCODING),
        ("unix://run/redis.sock", "must be followed by an absolute path"),
        ("unix://u:secret@run/redis.sock", "must be followed by an absolute path"),
        ("unix://", "must be redis://host:6379/0, rediss://"),
        ("unix:///", "the path of the server's socket"),
        ("unix:///r%00.sock", "the path of the server's socket"),
        (f"unix:///{'x' * 107}", "the path of a socket must have at most 107 bytes"),
    ],
)
def test_invalid_url_is_rejected_without_showing_the_password(url: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load({"redis": {"url": url}})
    message = str(caught.value)
    assert message.startswith("settings: redis.url: ")
    assert expected in message
    assert "sec" not in message.partition("section")[0]
    assert "matches" not in message


@pytest.mark.parametrize("host", ["h:0", "h:65536", "[x]:1", "[::1", "h:x", "a:b:c", "redis://h"])
@pytest.mark.parametrize("topology", ["sentinel", "cluster"])
def test_invalid_host_is_rejected(topology: str, host: str) -> None:
    with pytest.raises(
        ConfigError, match=rf"redis\.{topology}\.hosts.*: (a|the|must be a) (host|port)"
    ):
        load({"redis": {topology: {"hosts": ["r1:7000", host]}}})


def test_no_two_shards_of_any_namespaces_share_keys() -> None:
    namespaces = ["a", "a1", "a:1", "a.1", "a-1", "a_1", "a%3A1"]
    prefixes = [Layout(name, shard).prefix for name in namespaces for shard in (None, 0, 1, 11)]
    assert len(set(prefixes)) == len(prefixes)


def test_only_a_cluster_has_several_shards() -> None:
    hosts = ("r1:7000",)
    assert backend.shards(RedisSettings()) == 1
    assert backend.shards(RedisSettings(sentinel=SentinelSettings(hosts=hosts))) == 1
    assert backend.shards(RedisSettings(cluster=ClusterSettings(hosts=hosts))) == 8
    assert backend.shards(RedisSettings(cluster=ClusterSettings(hosts=hosts, shards=3))) == 3
