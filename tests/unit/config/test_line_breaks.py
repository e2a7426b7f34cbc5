"""A value from a variable or a file that ends in a line break, for every text setting."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from distjob.config import backends, load
from distjob.config.field_types import accepts_text, find_struct, is_text_list, union_members
from distjob.config.settings import Common
from support.config import error_of

STORES = ("sqlite", "redis", "etcd", "zookeeper")
LINE_ENDS = pytest.mark.parametrize("end", ["\n", "\r\n", "\r", "\n\n"], ids=ascii)
_LOGIN = {"user": "app", "password": "pw", "ca_file": "/ca", "cert_file": "/c", "key_file": "/k"}
_SENTINEL = {"hosts": "s1:26379", "name": "main", "user": "watcher", "password": "pw2"}
EXAMPLES: list[dict[str, Any]] = [
    {
        "namespace": "prod",
        "store_id": "0" * 8 + "-0000" * 3 + "-" + "0" * 12,
        "controller": "api-1",
        "backend": "sqlite",
        "sqlite": {"path": "/srv/jobs.db"},
    },
    {"redis": {"url": "rediss://redis1/1", "server_name": "redis", **_LOGIN}},
    {"redis": {"sentinel": _SENTINEL}},
    {"redis": {"cluster": {"hosts": "n1:6379"}}},
    {"etcd": {"endpoints": "https://etcd1:2379", "server_name": "etcd", **_LOGIN}},
    {"zookeeper": {"hosts": "zk1/vms", "auth": "digest", "tls": True, **_LOGIN}},
]
"""Valid settings. Each text setting must occur in one of them."""
KEPT = {"zookeeper.user", "redis.sentinel.password", *(f"{name}.password" for name in STORES)}
"""The settings with which a line break can work, so that removing it would break a deployment."""


def text_settings(struct: type[msgspec.Struct], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for field in msgspec.structs.fields(struct):
        if section := find_struct(union_members(field.type)):
            yield from text_settings(section, f"{prefix}{field.name}.")
        elif accepts_text(field.type) or is_text_list(field.type):
            yield prefix + field.name, field.type


TYPES = dict(text_settings(Common))
for _store in STORES:
    TYPES.update(text_settings(backends.find(_store).settings, f"{_store}."))


def example_of(path: str) -> tuple[dict[str, Any], dict[str, Any], str]:
    """Return a copy of the example that has ``path``, the section with its key, and that key."""
    *parents, key = path.split(".")
    for example in EXAMPLES:
        section = settings = copy.deepcopy(example)
        for parent in parents:
            section = section.get(parent, {})
        if key in section:
            return settings, section, key
    pytest.fail(f"add {path} to EXAMPLES")


def value_of(settings: Any, path: str) -> Any:
    value = load(settings)
    for name in path.split("."):
        value = getattr(value, "section" if name in STORES else name)
    return value


@LINE_ENDS
@pytest.mark.parametrize("path", TYPES)
def test_line_end_of_a_variable_is_removed_or_named(path, end, monkeypatch, caplog):
    settings, section, key = example_of(path)
    expected = value_of(settings, path)
    monkeypatch.setenv("VALUE", section[key] + end)
    section[key] = "${VALUE}"
    if path == "sqlite.path":  # an early release opened the file with the line break
        assert "sqlite.path: contains the line break" in error_of(settings)
    elif path in KEPT:
        assert value_of(settings, path) == expected + end
        assert f"{path}: begins or ends with white space or a line break" in caplog.text
    else:
        assert value_of(settings, path) == expected
        assert not caplog.text


@pytest.mark.parametrize("end", ["\n", "\r\n"], ids=ascii)
@pytest.mark.parametrize("path", [path for path in TYPES if accepts_text(TYPES[path])])
def test_line_ends_of_a_file_and_of_its_name_are_removed(path, end, tmp_path, monkeypatch):
    settings, section, key = example_of(path)
    expected = value_of(settings, path)
    (tmp_path / "value").write_bytes((section.pop(key) + end).encode())
    monkeypatch.setenv("FILE", f"{tmp_path}/value{end}")
    section[f"{key}_file"] = "${FILE}"
    assert value_of(settings, path) == expected


@pytest.mark.parametrize("path", [path for path in TYPES if path not in KEPT])
def test_line_break_inside_a_value_is_kept_or_named(path, monkeypatch):
    settings, section, key = example_of(path)
    monkeypatch.setenv("VALUE", text := f"{section[key][:-1]}\n{section[key][-1]}")
    section[key] = "${VALUE}"
    if key in (*_LOGIN, "server_name"):  # free text
        assert value_of(settings, path) == text
    else:
        assert "line break" in error_of(settings)


@LINE_ENDS
@pytest.mark.parametrize(
    ("path", "template"),
    [
        ("redis.url", "rediss://app:pw@${VALUE}:6379/0"),
        ("etcd.endpoints", "https://${VALUE}:1,https://b:2"),
        ("etcd.endpoints", ["https://${VALUE}:1,https://b:2", "https://${VALUE}:3"]),
        ("zookeeper.hosts", ["${VALUE}:2181", "b:2181/${VALUE}"]),
    ],
)
def test_line_end_of_a_variable_inside_an_address_is_removed(path, template, end, monkeypatch):
    settings, section, key = example_of(path)
    section[key] = template
    monkeypatch.setenv("VALUE", "host1")
    expected = value_of(settings, path)
    monkeypatch.setenv("VALUE", f"host1{end}")
    assert value_of(settings, path) == expected


def test_variable_with_only_a_line_break_is_reported_as_empty(monkeypatch, caplog):
    monkeypatch.setenv("SUFFIX", "\r")
    load({"namespace": "prod${SUFFIX}", "backend": "redis"})
    assert "namespace: the environment variable SUFFIX is empty" in caplog.text


def test_text_of_another_backend_keeps_its_line_break(monkeypatch):
    monkeypatch.setenv("VALUE", "prefix\n")
    assert load({"bare": {"address": "${VALUE}"}}).section.address == "prefix\n"


@pytest.mark.parametrize("key", ["user", "password"])
def test_literal_credential_keeps_its_line_break_with_a_warning(key, caplog):
    section = load({"etcd": {"user": "app", "password": "pw", key: "text\n"}}).section
    assert getattr(section, key) == "text\n"
    assert f"etcd.{key}: begins or ends with white space or a line break" in caplog.text


@LINE_ENDS
@pytest.mark.parametrize(
    "url", ["sqlite:///srv/a.db", "redis://u:p@h/1", "etcd://u:p@h", "zookeeper://h/vms"]
)
def test_line_break_is_removed_after_a_url_and_named_inside_it(url, end):
    assert load(url + end) == load(url)
    assert "line break" in error_of(url[:-1] + end + url[-1])


@LINE_ENDS
def test_file_whose_name_has_the_line_break_comes_first(end, tmp_path, monkeypatch):
    monkeypatch.setenv("DISTJOB_CONFIG", f"{tmp_path}/settings{end}")
    monkeypatch.setenv("FILE", f"name{end}")
    (tmp_path / "settings").write_text("backend: redis\nnamespace_file: ${FILE}")
    (tmp_path / "name").write_text("first")
    assert load().namespace == "first"
    (tmp_path / f"name{end}").write_text("second")
    assert load().namespace == "second"
    (tmp_path / f"settings{end}").write_text("backend: redis\nnamespace: third")
    assert load().namespace == "third"
