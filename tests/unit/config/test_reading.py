"""Loading settings from files, URLs and mappings, and the error message for each mistake.

conftest.py registers the fake backends "test", "bare" (its library is missing), "broken" (its
import fails) and "wrong" (not a `Backend`), and sets the environment variables NUMBER (12) and
SECRET. `TIMEOUT_TOO_LONG` is the error text for a timeout above session.ttl. A trailing "$" in an
expected text marks the end of the message.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distjob import config
from distjob.config import JobSettings, SessionSettings, Settings, load
from distjob.errors import BadRequest, ConfigError
from support.config import SECRET, TIMEOUT_TOO_LONG, Node, Section, Write, error_of


@pytest.mark.parametrize("text", ["sqlite: {path: a}", "\ufeffsqlite: {path: a}\njob:\n"])
def test_settings_other_than_the_store_have_defaults(write: Write, text: str) -> None:
    settings = load(write(text))
    assert (settings.namespace, settings.backend) == ("default", "sqlite")
    assert settings.job == JobSettings(wait=30.0, max_queued=0)
    assert settings.session == SessionSettings(ttl=10.0)
    assert settings.controller
    assert type(settings.section).__name__ == "SqliteSettings"


def test_key_that_is_repeated_with_the_same_text_is_accepted(write: Write) -> None:
    assert load(write("namespace: prod\nredis:\nnamespace: prod")).namespace == "prod"


def test_values_of_every_type_are_loaded(write: Write) -> None:
    settings = load(
        write(
            """
namespace: prod-1.a_B
controller: "ctl-ä"
job: {wait: 0, max_queued: 3}
session: {ttl: 0.5}
backend: test
redis: {url: redis://redis1}
test:
  tls: on
  mode: cluster
  count: 0x10
  nodes: [{host: a, port: 2}, {host: b}]
  labels: {any key: x}
  main: {host: c}
"""
        )
    )
    assert settings.job == JobSettings(wait=0.0, max_queued=3)
    assert isinstance(settings.job.wait, float)
    assert settings.section == Section(
        tls=True,
        mode="cluster",
        count=16,
        nodes=(Node(host="a", port=2), Node(host="b")),
        labels={"any key": "x"},
        main=Node(host="c"),
    )
    assert load(settings) is settings


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("redis:\n  urll: x", "2: redis.urll: unknown key; did you mean 'url'? (known: "),
        ("a: 1", "1: a: unknown key (known: "),
        ("redis: {host: h, port: 6379}", "redis.host: unknown key; did you mean 'url'? (known: "),
        ("etcd:\n  hosts: [h]", "2: etcd.hosts: unknown key; did you mean 'endpoints'? (known: "),
        ("redis: {ssl: true}", "redis.ssl: unknown key; did you mean 'tls'? (known: "),
        ("zookeeper: {servers: h}", "zookeeper.servers: unknown key; did you mean 'hosts'? (kno"),
        ("sqlite: {file: a.db}", "sqlite.file: unknown key; did you mean 'path'? (known: "),
        ("\nsesion: {}", "2: sesion: unknown key; did you mean 'session'?"),
        ("session: {TTL: 3}", "session.TTL: unknown key; did you mean 'ttl'?"),
        ("test: {nodes: [{host: a}, {hots: b}]}", "1: test.nodes[1].hots: unknown key"),
        ("test: {nodes: [{port: 1}]}", "1: test.nodes[0].host: is missing; it must be text"),
        ("test:\n  nodes:\n  - host: a\n    port: 0", "4: test.nodes[0].port: must be a whole num"),
        ("test: {ports: [1, x]}", "test.ports[1]: must be a whole number, got text"),
        (
            "test: {labels: {a: 1}}",
            "test.labels.a: must be text, got a whole number; put it in quotes",
        ),
        ("test: {mode: both}", "test.mode: must be one of 'cluster', 'single'"),
        ("test: {count: 1.5}", "test.count: must be a whole number or null, got a decimal number"),
        ("test: {ratio: .inf}", "test.ratio: must be a number, and finite"),
        ("session: {ttl: .nan}", "session.ttl: must be a number from 0.1 to 86400, and finite"),
        ("session: {ttl: 0.01}", "session.ttl: must be a number from 0.1 to 86400"),
        ("session: {ttl: 86401}", "session.ttl: must be a number from 0.1 to 86400"),
        (
            "job: {max_queued: three}",
            "got text (numbers are written like 10 or 2.5, without units)",
        ),
        ("session: {ttl: 12:30}", "base 60"),
        ("session: {ttl: 010}", "octal"),
        ("session: {ttl: yes}", "got true or false (YAML reads on, off, yes and no"),
        ("session: 3", "session: must be a mapping, got a whole number"),
        ("session: [3]", "session: must be a mapping, got a list"),
        ("job: {wait: -1}", "job.wait: must be a number from 0 to 31536000"),
        ("session: {ttl: 1.0e+400}", "and finite"),
        (f"job: {{wait: 1{'0' * 400}}}", "job.wait: must be a number from 0"),
        (f"job: {{max_queued: 1{'0' * 5000}}}", "job.max_queued: "),
        ("job: {max_queued: true}", "job.max_queued: must be a whole number from 0 to 1000000"),
        ("namespace: on", "must be text of 1 to 64 characters of A-Z a-z 0-9 . _ -, got true"),
        ("namespace: 12", "got a whole number; put it in quotes to make it text"),
        ("namespace: 2024-01-01", "reads this as a date"),
        ("namespace: 2024-99-01", "reads this as a date"),
        ("namespace:", "namespace: must be text of 1 to 64 characters"),
        (
            "namespace: a b",
            "1: namespace: must be text of 1 to 64 characters of A-Z a-z 0-9 . _ -$",
        ),
        (f"namespace: {'a' * 65}", "1 to 64 characters of A-Z"),
        ('namespace: "a\\n"', "1 to 64 characters of A-Z"),
        ('controller: "a\\nb"', "controller: must be text"),
        ('controller: "\\ud800"', "lone surrogate"),
        ("on: 3", "a key must be text"),
        ("? [a]\n: 3", "a key must be text"),
        ("a: 1\nnamespace: b\na: 2", "3: a: given twice, first in line 1"),
        ("redis: {url: a, url: b}", "1: redis.url: given twice"),
        ("job: {max_queued: '010'}", "job.max_queued: must be a whole number"),
        ("job: {max_queued: '1,000'}", "job.max_queued: must be a whole number"),
        ("test: {tls: 'maybe'}", "test.tls: must be true or false"),
        ("a: &a [*a]", "1: a[0]: an alias (*name) is inside its own value"),
        ("job: &a {<<: *a}", "is inside its own value"),
        ("job: {<<: [1]}", "1: job: << must have a mapping"),
        ("job:\n  <<: {wait: 1}\n  <<: {wait: 2}", "3: job: << is given twice"),
        ("a: !!python/object:os.system x", "1: a: tags"),
        ("a: !!binary aGk=", "tags"),
        ("a: !!int x", "not a valid number"),
        ("- a", "must be a mapping of settings"),
        ("text", "must be a mapping of settings"),
        ("a: b\n  c: d", "2: column 4: YAML syntax error: mapping values are not allowed here"),
        ("a: [", "1: column 5: YAML syntax error"),
        ("a: 1\n---\nb: 2", "expected a single document"),
        ("a: \x00", "1: column 4: YAML syntax error: a character"),
        ("[" * 5000, "nested too deeply"),
        ("backend: sqlit", "1: backend: no backend of this name is installed; did you mean 'sqli"),
        ("\nbackend: x", "2: backend: no backend of this name is installed (known: bare, broken"),
        ("backend: [redis]", "backend: must be text, got a list"),
        (
            "backend: broken",
            "backend 'broken' (test_pkg.store:backend) cannot be loaded: no module",
        ),
        ("backend: wrong", "is a object, not a distjob.backend.Backend"),
        ("backend: bare", "bare.address: is missing; it must be text"),
        ("job_file: x", "job_file: unknown key"),
        ("session: {ttl_file: x}", "session.ttl_file: unknown key"),
        ("test: {password_file: }", "test.password_file: must be a path, got empty"),
        (
            "test: {password_file: /no/such}",
            "password_file: this file cannot be read: No such file",
        ),
        ("test: {password_file: /dev/zero}", "password_file: this file is larger than 65536"),
        ("test: {pin: ab}", "test.pin: must be text that matches"),
        ("test: {password_file: b, password: a}", "read: No such file"),
        ("test: {password: a, password_file: b}", "both password and password_file are given"),
        (
            "backend: redis\nredis:\n  timeout: 1\n  url: redis://h/prod",
            "4: redis.url: the database",
        ),
        ("redis:\n  sentinel:\n    hosts: ['h:0']", "3: redis.sentinel.hosts: the port"),
        ("redis: {url: 'http://h'}", "redis.url: must be redis://host:6379/0, rediss://"),
        (
            "backend: redis\nsession: {ttl: 5}\nredis:\n  timeout: 5.1",
            "4: redis.timeout: " + TIMEOUT_TOO_LONG,
        ),
        ("session: {ttl: 1.9}\nredis:\n  timeout: 2", "3: redis.timeout: " + TIMEOUT_TOO_LONG),
        (
            "backend: zookeeper\nzookeeper: {timeout: 10.1}",
            "2: zookeeper.timeout: " + TIMEOUT_TOO_LONG,
        ),
        (
            "backend: redis\nredis: {timeout: 11}",
            "(the default is 2, or session.ttl if that is lower)$",
        ),
        (
            "backend: etcd\nsession: {ttl: 3}\netcd: {timeout: 30}",
            "3: etcd.timeout: " + TIMEOUT_TOO_LONG,
        ),
        ("namespace: ${NOT_SET}", "namespace: the environment variable NOT_SET is not set"),
        ("namespace: a${NUMBER", "'${' without '}'"),
        ("namespace: ${NUMBER:-3}", "must contain only a variable name"),
    ],
)
def test_invalid_setting_is_reported_with_its_location(
    write: Write, text: str, expected: str
) -> None:
    path = write(text)
    message = error_of(path)
    assert expected in f"{message}$"
    if "broken" not in text and "wrong" not in text:
        assert message.startswith(f"{path}")
    assert len(message) < 600


def test_unusable_settings_file_is_reported(tmp_path: Path, write: Write) -> None:
    assert "no.yaml: cannot be read: No such file" in error_of(tmp_path / "no.yaml")
    assert "cannot be read: Is a directory" in error_of(str(tmp_path))
    assert "distjob.yaml:2: is not UTF-8" in error_of(write(b"a: 1\nb: \xff"))
    assert "larger than" in error_of("/dev/zero")
    assert "not a valid path" in error_of("a\x00b")
    message = error_of(write(b"SQLite format 3\0" + bytes(2 << 20)))
    assert f"is an SQLite store, not a settings file; give the URL sqlite://{tmp_path}/" in message
    assert "got int" in error_of(3)
    assert "did you mean 'redis'?" in error_of(f"Reddis://u:{SECRET}@h")
    assert "redis:***@h" in error_of(f"redis:/u:{SECRET}@h")
    assert "for a server give its URL, such as redis://" in error_of("localhost:6379")


@pytest.mark.parametrize(
    ("url", "section"),
    [
        ("redis://me:word@h:7/3", {"url": "redis://me:word@h:7/3"}),
        ("rediss://h", {"url": "rediss://h"}),
        ("unix:///run/redis.sock?db=2", {"url": "unix:///run/redis.sock?db=2"}),
        ("sqlite:///var/lib/a%20b.db", {"path": "/var/lib/a b.db"}),
        ("sqlite:////var/lib/a.db", {"path": "/var/lib/a.db"}),
        ("etcd://h1,h2:7,[::1]", {"endpoints": ["h1:2379", "h2:7", "[::1]:2379"]}),
        ("etcd://me:w%40rd@h", {"endpoints": ["h:2379"], "user": "me", "password": "w@rd"}),
        ("zookeeper://h1,h2:7/a/b", {"hosts": "h1,h2:7/a/b"}),
        ("zookeeper://me:word@h/", {"hosts": "h", "user": "me", "password": "word"}),
    ],
)
def test_store_url_loads_like_the_equivalent_mapping(url: str, section: dict[str, Any]) -> None:
    scheme = url.partition(":")[0]
    name = {"rediss": "redis", "unix": "redis"}.get(scheme, scheme)
    assert load(url) == load({"backend": name, name: section})


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://h/prod", "redis.url: "),
        ("sqlite://jobs.db", "must be sqlite:///var/lib/distjob/jobs.db: an absolute path"),
        ("sqlite://", "must be sqlite:///"),
        ("sqlite:///a.db?mode=ro", "use a settings file for further options"),
        ("etcd://", "must be etcd://host1,host2,host3"),
        ("etcd://h:port", "the port after ':' must be a number"),
        ("etcd://h/prefix", "must be etcd://"),
        ("zookeeper:///chroot", "must be zookeeper://host1"),
        ("zookeeper://h:0", "zookeeper.hosts"),
        ("reddis://h", "unknown store URL scheme reddis://; did you mean 'redis'?"),
        (
            "mysql://h",
            "etcd://, memory://, redis://, rediss://, sqlite://, unix://, valkey://, valkey",
        ),
        (f"etcd://me:{SECRET}@@h", "must be etcd://"),
        (f"reddis://me:{SECRET}@h", "unknown store URL scheme"),
    ],
)
def test_invalid_store_url_is_reported_without_its_password(url: str, expected: str) -> None:
    assert expected in error_of(url)
    assert SECRET not in error_of(url)


def test_mapping_is_loaded_and_validated(tmp_path: Path) -> None:
    settings = load({"sqlite": {"path": tmp_path / "a.db"}, "job": {"wait": 3}})
    assert settings.section.path == str(tmp_path / "a.db")
    assert load({"backend": "test", "test": Section(tls=True)}).section.tls
    assert error_of({"redis": {"urll": 1}}).startswith("settings: redis.urll: unknown key")
    assert "keys must be text" in error_of({"redis": {1: 1}})
    assert "namespace: must be text" in error_of({"namespace": b"x"})
    assert "and finite" in error_of({"session": {"ttl": float("inf")}})
    loop: dict[str, Any] = {}
    loop["job"] = loop
    assert "nested too deeply" in error_of(loop)


def test_environment_variables_are_expanded_once_and_only_in_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("YES", "true")
    section = load(
        {
            "backend": "test",
            "test": {
                "url": "test://${NUMBER}:$${NUMBER}:$NUMBER:${NUMBER}",
                "password": "${SECRET}",
                "count": "${NUMBER}",
                "ratio": "${NUMBER}.5",
                "tls": "${YES}",
                "ports": ["${NUMBER}", 3],
                "pin": "${NUMBER}",
                "labels": {"${NUMBER}": "${NUMBER}"},
            },
        }
    ).section
    assert section.url == "test://12:${NUMBER}:$NUMBER:12"
    assert (section.password, section.count, section.ratio) == (SECRET, 12, 12.5)
    assert (section.tls, section.ports, section.pin) == (True, [12, 3], "12")
    assert section.labels == {"${NUMBER}": "12"}
    monkeypatch.setenv("INNER", "${SECRET}")
    assert load({"backend": "test", "test": {"url": "${INNER}"}}).section.url == "${SECRET}"


@pytest.mark.parametrize(
    ("content", "value"),
    [(b"x", "x"), (b"x\n", "x"), (b"x\n\n", "x"), (b"x\r\n", "x"), (b"x\r", "x"), (b"", "")],
)
def test_value_from_a_file_loses_its_trailing_line_ends(
    write: Write, tmp_path: Path, content: bytes, value: str
) -> None:
    (tmp_path / "secret").write_bytes(content)
    settings = load(write("backend: test\ntest: {password_file: secret, url: '${NUMBER}'}"))
    assert settings.section.password == value
    assert "password='***'" in repr(settings)


def test_top_level_keys_can_be_read_from_files(write: Write, tmp_path: Path) -> None:
    (tmp_path / "ns").write_text("from-file\n")
    assert load(write("namespace_file: ns\nredis:")).namespace == "from-file"
    assert "backend: no backend" in error_of(write("backend_file: ns"))
    (tmp_path / "ns").write_bytes(b"\xff")
    assert "not UTF-8" in error_of(write("namespace_file: ns"))


keys = st.sampled_from(["namespace", "job", "session", "backend", "test", "url", "ttl", "wait"])
trees = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(keys, inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.second_tier
@given(tree=st.dictionaries(keys, trees, max_size=5))
def test_any_mapping_loads_or_raises_config_error(tree: dict[str, Any]) -> None:
    try:
        settings = load(tree)
    except ConfigError as error:
        message = str(error)
        assert "settings: " in message
    else:
        assert 0.1 <= settings.session.ttl <= 86400


@pytest.mark.second_tier
@given(text=st.text(max_size=40) | st.text("ab:- {}[]\n'\"&*!|>#%@", max_size=30))
def test_any_text_loads_or_raises_config_error(
    tmp_path_factory: pytest.TempPathFactory, text: str
) -> None:
    path = tmp_path_factory.getbasetemp() / "any.yaml"
    path.write_bytes(text.encode("utf-8", "surrogatepass"))
    try:
        load(path)
    except ConfigError as error:
        assert str(path) in str(error)  # noqa: PT017  success is also allowed


def test_settings_constructed_in_code_are_validated() -> None:
    with pytest.raises(BadRequest):
        SessionSettings(ttl=float("nan"))
    with pytest.raises(BadRequest):
        JobSettings(wait=-1)
    with pytest.raises(ConfigError, match="namespace"):
        Settings(namespace="a b")
    assert "section=None" in repr(Settings())


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("job:\n\twait: 3\n", "found a tab: indent with spaces"),
        ("redis:\n  url:redis://h\n", "redis: must be a mapping, got text; is a space missing"),
        ("job:\n  wait: 3\n ttl: 4\n", "check the indentation of this line"),
        ("job:\n wait: 3\n   max_queued: 3\n", "check the indentation of this line"),
        ("job:\n  wait: a: b\n", "text with special characters needs quotes"),
        ("[redis]\nurl = 'redis://h'\n", "this is not YAML: TOML or INI? write key: value"),
        ("backend = 'redis'\n[redis]\nurl = 'redis://h'\n", "'namespace: prod'; this is not YAML"),
        ("redis: redis://h\n", "redis: must be a mapping, got text; write {url: ...}"),
        ("sqlite: /jobs.db\n", "sqlite: must be a mapping, got text; write {path: ...}"),
        ("etcd: {endpoints: h/x}\n", "endpoints[0]: must be host:port"),
        ("backend:redis\n", "such as 'namespace: prod'; is a space missing after the ':'?"),
        (
            "redis:\nurl: redis://h\nbackend: redis\n",
            ":2: url: unknown key; did you mean redis.url?",
        ),
        ("redis:\nurl: redis://h\n", ":2: url: unknown key; did you mean redis.url?"),
        ("job: {}\n---\njob: {}\n", "the file must contain one document: remove the line '---'"),
        ("backend: redis\nurl_file: x\n", "url_file: unknown key; did you mean redis.url?"),
        ("```yaml\njob: {}\n```\n", "found a Markdown fence"),
        ('// settings\n{"job": {}}\n', "a comment begins with #"),
        ("etcd: {user: u, password: a,b}\n", "if a value contains a comma, put it in quotes"),
        ("ttl: 3\n", "ttl: unknown key; did you mean session.ttl?"),
        ("session_ttl: 3\n", "session_ttl: unknown key; did you mean session.ttl?"),
        ("wait: 3\n", "wait: unknown key; did you mean job.wait?"),
        ("path: x\n", "path: unknown key; did you mean sqlite.path?"),
        ("endpoints: [h]\n", "endpoints: unknown key; did you mean etcd.endpoints?"),
        ("password: x\n", "password: unknown key (known: "),
    ],
)
def test_error_suggests_the_likely_fix(write: Write, text: str, advice: str) -> None:
    assert advice in error_of(write(text))


def test_load_without_arguments_reads_the_file_in_distjob_config(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program must use the same store as the command line in the same environment."""
    monkeypatch.setenv("DISTJOB_CONFIG", str(write("namespace: prod\nredis:")))
    assert load().namespace == load(None).namespace == "prod"
    assert load({"redis": {}}).namespace == "default"


def test_variable_with_undecodable_bytes_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BYTES", "12\udcff")  # how os.environ represents the byte 0xff
    expected = "session.ttl: is not valid Unicode: it contains a lone surrogate"
    assert expected in error_of({"session": {"ttl": "${BYTES}"}})


def test_variable_without_braces_is_kept_and_logs_a_warning(
    write: Write, caplog: pytest.LogCaptureFixture
) -> None:
    path = write("controller: $HOST_NAME\nbackend: memory\n")
    assert load(path).controller == "$HOST_NAME"
    warning = "'$NAME' is not expanded; write ${NAME} for an environment variable"
    assert [record.getMessage() for record in caplog.records] == [
        f"{path}:1: controller: {warning}"
    ]


@pytest.mark.parametrize(("password", "count"), [("$PASSWORD", 1), ("pa$$word", 0), ("$5", 0)])
def test_dollar_in_a_url_warns_only_if_it_looks_like_a_variable(
    write: Write, caplog: pytest.LogCaptureFixture, password: str, count: int
) -> None:
    load(write(f"redis: {{url: 'redis://me:{password}@h'}}\n"))
    assert len(caplog.records) == count


def test_zookeeper_hosts_can_be_a_string_or_a_list() -> None:
    settings = {"backend": "zookeeper", "zookeeper": {"hosts": "a:1,b:2/c"}}
    assert load(settings) == load(settings | {"zookeeper": {"hosts": ["a:1", "b:2/c"]}})
    alternatives = config.json_schema()["$defs"]["ZookeeperSettings"]["properties"]["hosts"][
        "anyOf"
    ]
    assert {"type": "array", "items": {"type": "string"}, "minItems": 1} in alternatives
