"""Settings are accepted in the forms in which people and deployment tools write them."""

import re
from datetime import timedelta
from functools import cache

import jsonschema
import pytest
import yaml
from msgspec.structs import replace

from distjob import BadRequest, ConfigError
from distjob.config import json_schema, load
from distjob.config.dump import as_yaml
from distjob.history.times import parse_time
from distjob_redis.settings import connection_of


def nested(path, value):
    for key in reversed(path.split(".")):
        value = {key: value}
    return value


def with_store(settings):
    """Add an SQLite file to settings that have no section of a server."""
    if settings.keys() & {"redis", "etcd", "zookeeper"}:
        return settings
    return {**settings, "sqlite": {"path": "jobs.db", **settings.get("sqlite", {})}}


@cache
def validator():
    """Return a validator for the settings' JSON schema, whose check is slow."""
    kind = jsonschema.validators.validator_for(schema := json_schema())
    kind.check_schema(schema)
    return kind(schema)


def value_at(settings, path):
    first, *keys = path.split(".")
    value = settings.section if first == settings.backend else getattr(settings, first)
    for key in keys:
        value = getattr(value, key)
    return value


@pytest.mark.parametrize(
    "path",
    [
        "job.wait",
        "session.ttl",
        "sqlite.busy_timeout",
        "redis.timeout",
        "etcd.timeout",
        "zookeeper.timeout",
    ],
)
def test_every_duration_takes_a_unit_also_from_a_variable(path, monkeypatch):
    monkeypatch.setenv("DURATION", "1500ms\r")
    for value in ("1500ms", "${DURATION}", timedelta(seconds=1.5)):
        assert value_at(load(with_store(nested(path, value))), path) == 1.5
    validator().validate(with_store(nested(path, "1500ms")))


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("30", 30), ("30 s", 30), ("1M", 60), ("1h30m", 5400), ("1min 30sec", 90), ("2 days", 172800)],
)
def test_duration_is_converted_to_seconds(text, seconds):
    assert load({"backend": "memory", "job": {"wait": text}}).job.wait == seconds


@pytest.mark.parametrize("text", ["", "s", "soon", "1m30", "1,5s", "-1s", "1 month"])
def test_other_text_is_not_a_duration(text):
    with pytest.raises(ConfigError, match=r"job\.wait: must be a number .* add a unit"):
        load({"job": {"wait": text}})
    with pytest.raises(jsonschema.ValidationError):
        validator().validate({"job": {"wait": text}})


def test_duration_with_a_unit_has_the_same_limits():
    with pytest.raises(ConfigError, match=r"session\.ttl: must be a number from 0\.1 to 86400"):
        load({"session": {"ttl": "2d"}})


@pytest.mark.parametrize(
    "path", ["etcd.endpoints", "redis.sentinel.hosts", "redis.cluster.hosts", "zookeeper.hosts"]
)
@pytest.mark.parametrize(
    "value", ["${HOSTS}", ["${HOSTS}"], "a:1,b:2", "a:1, b:2", ["a:1,b:2"], ["a:1", "b:2"]]
)
def test_every_list_of_hosts_may_be_written_with_commas(path, value, monkeypatch):
    monkeypatch.setenv("HOSTS", "a:1, b:2")
    settings = load(nested(path, value))
    assert value_at(settings, path) in (("a:1", "b:2"), "a:1,b:2")
    assert load(yaml.safe_load(as_yaml(settings))).section == settings.section


def test_list_with_commas_matches_the_schema():
    validator().validate({"etcd": {"endpoints": "a:1,b:2"}})


@pytest.mark.parametrize(("text", "key"), [("", "endpoints:"), ("a:1,b:", r"endpoints\[1\]:")])
def test_invalid_list_from_a_variable_is_refused(text, key, monkeypatch):
    monkeypatch.setenv("HOSTS", text)
    with pytest.raises(ConfigError, match=key):
        load({"etcd": {"endpoints": "${HOSTS}"}})


def test_number_and_boolean_from_a_variable_may_end_with_a_line_break(monkeypatch):
    monkeypatch.setenv("COUNT", "3\r")
    monkeypatch.setenv("TLS", "true\n")
    settings = load({"job": {"max_queued": "${COUNT}"}, "zookeeper": {"tls": "${TLS}"}})
    assert (settings.job.max_queued, settings.section.tls) == (3, True)


@pytest.mark.parametrize(
    ("text", "plain"),
    [
        ("limits: {a: &n 2, b: *n}", "limits: {a: 2, b: 2}"),
        (
            "redis: {<<: &login {user: u, password: p}, sentinel: {user: s, <<: *login, hosts: h}}",
            "redis: {user: u, password: p, sentinel: {user: s, password: p, hosts: h}}",
        ),
        ("limits: {<<: [{a: 1}, {a: 2, b: 2}]}", "limits: {a: 1, b: 2}"),
        ("job: {wait: '1.5', max_queued: '8'}", "job: {wait: 1.5, max_queued: 8}"),
        ("limits: {a: '2'}", "limits: {a: 2}"),
        ("job: {max_queued: 8.0}", "job: {max_queued: 8}"),
        ("history: 'True'", "history: true"),
        ("zookeeper: {tls: 'yes'}", "zookeeper: {tls: true}"),
        ("redis: {failover_pause: 'off'}", "redis: {failover_pause: false}"),
        ("namespace: '12'", "namespace: ${NUMBER}"),
    ],
)
def test_yaml_with_one_meaning_loads_like_its_plain_form(write, text, plain):
    store = "" if re.search("sqlite|redis|etcd|zookeeper", plain) else "\nbackend: memory"
    settings, expected = load(write(text + store)), load(write(plain + store))
    assert replace(settings, templates={}) == replace(expected, templates={})
    validator().validate(yaml.safe_load(text))


@pytest.mark.parametrize("style", [">", "|", ">-", ">+"])
@pytest.mark.parametrize(
    ("path", "text", "value"),
    [
        ("redis.url", "redis://h/1", "redis://h/1"),
        ("redis.url", "redis://h/${NUMBER}", "redis://h/12"),
        ("sqlite.path", "/srv/jobs.db", "/srv/jobs.db"),
        ("job.max_queued", "3", 3),
        ("zookeeper.hosts", "a:1,\n    b:2", "a:1,b:2"),
        ("etcd.endpoints", "a:1,\n    b:2", ("a:1", "b:2")),
    ],
)
def test_yaml_block_loses_its_line_breaks(write, style, path, text, value):
    section, key = path.split(".")
    store = "backend: memory\n" if section == "job" else ""
    file = write(f"{store}{section}:\n  {key}: {style}\n    {text}\n\n")
    assert value_at(load(file), path) == value


def test_password_in_a_yaml_block_keeps_its_line_break_with_a_warning(write, caplog):
    assert load(write("etcd:\n  user: u\n  password: >\n    p\n")).section.password == "p\n"
    assert "line break" in caplog.text


@pytest.mark.parametrize(
    ("first", "next_one", "count"),
    [
        ("[x, x]", "[*k{0}, *k{0}]", 40),
        ("{a: 1}", "{{<<: [*k{0}, *k{0}]}}", 40),
        ("x" * 20_000, "[*k{0}, *k{0}]", 8),
    ],
    ids=["lists", "merge keys", "long text"],
)
def test_alias_bomb_is_refused(write, first, next_one, count):
    lines = [f"k{n + 1}: &k{n + 1} {next_one.format(n)}" for n in range(count)]
    with pytest.raises(ConfigError, match=r"aliases .* repeat too much"):
        load(write("\n".join([f"k0: &k0 {first}", *lines])))


@pytest.mark.parametrize(
    ("url", "plain"),
    [
        ("REDIS://u:P@h/1", "redis://u:P@h/1"),
        ("Rediss://h", "rediss://h"),
        ("UNIX:///run/A.sock", "unix:///run/A.sock"),
        ("valkey://u:P@h/1", "redis://u:P@h/1"),
        ("valkeys://h", "rediss://h"),
    ],
)
def test_other_spelling_of_a_redis_scheme_selects_the_same_server(url, plain):
    for source in url, {"redis": {"url": url}}:
        assert connection_of(load(source).section) == connection_of(load(plain).section)
    validator().validate({"redis": {"url": url}})


@pytest.mark.parametrize("url", ["ETCD://h", "ZooKeeper://h/A", "SQLite:///srv/A.db"])
def test_case_of_a_store_urls_scheme_is_ignored(url):
    scheme, _, rest = url.partition(":")
    assert load(url) == load(f"{scheme.lower()}:{rest}")


def test_password_variable_with_a_line_break_is_kept_with_a_warning(monkeypatch, caplog):
    monkeypatch.setenv("PASSWORD", "s3cret\n")
    assert load({"etcd": {"user": "u", "password": "${PASSWORD}"}}).section.password == "s3cret\n"
    assert "etcd.password: begins or ends with white space or a line break" in caplog.text
    assert "s3cret" not in caplog.text


@pytest.mark.parametrize(
    ("content", "warning"), [("s3cret \n", "white space"), ("\n", "is empty"), ("s3cret\n\n", "")]
)
def test_password_file_that_is_probably_wrong_causes_a_warning(tmp_path, caplog, content, warning):
    (tmp_path / "password").write_text(content)
    load({"etcd": {"user": "u", "password_file": tmp_path / "password"}})
    assert warning in caplog.text if warning else not caplog.text
    assert "s3cret" not in caplog.text


def test_no_break_space_after_a_key_is_named_in_the_error(write):
    with pytest.raises(ConfigError, match=r"U\+00A0: replace it"):
        load(write("namespace:\xa0prod\ncontroller: a\n"))


@pytest.mark.parametrize("text", ["6M", "6 M", "1.5M", "6M 2d", "1d6M"])
def test_an_age_that_could_be_in_months_is_refused(text):
    with pytest.raises(ConfigError, match=r"history\.max_age: .*minutes or months.*180d"):
        load({"history": {"max_age": text}})
    with pytest.raises(BadRequest, match="minutes or months"):
        parse_time(f"{text} ago")


@pytest.mark.parametrize(
    ("text", "seconds"), [("1H30M", 5400), ("90MIN", 5400), ("180D", 180 * 86_400), ("90m", 5400)]
)
def test_an_unambiguous_age_is_accepted(text, seconds, caplog):
    assert load({"backend": "memory", "history": {"max_age": text}}).history.max_age == seconds
    assert parse_time(text, now=1e9).start == 1e9 - seconds
    assert not caplog.records


@pytest.mark.parametrize("age", [30, "6m"])
def test_a_very_short_age_is_warned_about(age, caplog):
    load({"backend": "memory", "history": {"max_age": age}})
    assert "history.max_age: is less than an hour" in caplog.text


def test_a_variable_in_a_limits_pattern_is_expanded(monkeypatch):
    monkeypatch.setenv("NODE", "host-a")
    settings = load({"backend": "memory", "limits": {"${NODE}/out": 2, "$${NODE}": 3}})
    assert settings.limits == {"host-a/out": 2, "${NODE}": 3}
    assert load(yaml.safe_load(as_yaml(settings))).limits == settings.limits


@pytest.mark.parametrize(
    ("pattern", "node", "problem"),
    [
        ("${UNSET_NODE}/out", "a", "UNSET_NODE is not set"),
        ("${NODE}/out", "", "NODE is empty"),
        ("${NODE}/out", "a\r", r"the line break U\+000D"),
        ("b/${NODE}", "out\n", r"the line break U\+000A"),
        ("${NODE}/out", "b", "is given twice"),
        ("*/out\u200b", "", r"invisible character U\+200B"),
        ("\ufeff*/out", "", r"invisible character U\+FEFF"),
        ("*/out\u200d", "", r"invisible character U\+200D"),
        ("*/out\ufe0f", "", r"invisible character U\+FE0F"),
        ("rack\xa01/out", "", r"invisible character U\+00A0"),
    ],
)
def test_a_limits_pattern_that_would_not_apply_is_refused(monkeypatch, pattern, node, problem):
    monkeypatch.setenv("NODE", node)
    with pytest.raises(ConfigError, match=problem):
        load({"limits": {"b/out": 1, pattern: 2}})


def test_a_limits_pattern_can_have_spaces_and_the_joiners_of_a_script():
    limits = {"rack 1/*": 1, "\u0645\u06cc\u200c\u0632/*": 2}
    assert load({"backend": "memory", "limits": limits}).limits == limits


@pytest.mark.parametrize(
    ("variable", "source", "warning"),
    [
        ("STAGE", {"namespace": "vms${STAGE}"}, "namespace: the environment variable STAGE is"),
        ("NODE", {"limits": {"$NODE/out": 2}}, "'$NAME' is not expanded"),
    ],
)
def test_an_empty_or_unexpanded_variable_is_warned_about(
    monkeypatch, caplog, variable, source, warning
):
    monkeypatch.setenv(variable, "")
    load({"backend": "memory", **source})
    assert warning in caplog.text
