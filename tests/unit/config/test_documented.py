"""The JSON schema and the example files cover every settings key."""

from __future__ import annotations

import json
import re
from pathlib import Path

import jsonschema
import msgspec
import pytest

from distjob import config
from distjob.config import backends, load
from distjob.config.field_types import describe, item_type, union_members
from distjob.config.schema import nested_structs
from distjob.config.settings import Common
from support.config import SECRET

DEPLOY = Path(__file__).parents[3] / "deploy"


@pytest.mark.parametrize("name", ["", "sqlite", "redis", "etcd", "zookeeper"])
def test_key_descriptions_contain_no_regular_expression(name: str) -> None:
    patterns = 0
    for struct in nested_structs(backends.find(name).settings if name else Common):
        for field in msgspec.structs.fields(struct):
            patterns += "pattern=" in repr(field.type)
            for kind in (field.type, item_type(union_members(field.type), list, 0)):
                assert "matches" not in describe(kind), field.name
    assert patterns


def test_schema_describes_all_sections_and_rejects_unknown_keys() -> None:
    schema = json.loads(json.dumps(config.json_schema(), allow_nan=False))
    assert schema["$schema"] == "https://json-schema.org/draft/2020-12/schema"
    assert schema["$id"] == "urn:distjob:settings:1"
    jsonschema.validate(None, schema)  # an empty YAML file loads as None
    top = schema["properties"]
    assert {"namespace", "job", "session", "sqlite", "redis", "test", "broken"} <= top.keys()
    assert "namespace_file" in top
    assert "job_file" not in top
    section = schema["$defs"]["Section"]
    assert {"url", "url_file", "password_file", "mode_file"} <= section["properties"].keys()
    assert not {"tls_file", "ratio_file", "nodes_file"} & section["properties"].keys()
    assert {"not": {"type": "object", "required": ["url", "url_file"]}} in section["allOf"]
    bare = schema["$defs"]["Strict"]
    assert {"anyOf": [{"required": ["address"]}, {"required": ["address_file"]}]} in bare["allOf"]
    for name in ("Section", "Strict", "Node", "JobSettings", "SessionSettings"):
        assert schema["$defs"][name]["additionalProperties"] is False
    assert schema["additionalProperties"] is False
    for reference in re.findall(r'"#/\$defs/([^"]+)"', json.dumps(schema)):
        assert reference in schema["$defs"]
    assert "\\\\Z" not in json.dumps(schema)


EXAMPLES = sorted(DEPLOY.glob("*/*distjob.yaml"))


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: f"{file.parent.name}-{file.name}")
def test_example_files_load(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for server in ("REDIS", "SENTINEL", "ETCD", "ZOOKEEPER"):
        monkeypatch.setenv(f"{server}_PASSWORD", SECRET)
    monkeypatch.setenv("DISTJOB_STORE_ID", "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10")
    text = file.read_text()
    settings = load(file)
    assert (settings.backend, settings.namespace) == (file.parent.name, "prod")
    assert SECRET not in repr(settings)
    # The commented-out keys must load too.
    uncommented = re.sub(r"^( +)# (\w+: )", r"\1\2", text, flags=re.MULTILINE)
    assert uncommented != text or "example.org" not in text
    for tls_file in re.findall(r"/etc/distjob/tls/(\w+\.\w+)", uncommented):
        assert tls_file in ("ca.pem", "client.pem", "client.key")
    copy = tmp_path / file.name
    copy.write_text(uncommented)
    assert load(copy).section


def test_every_backend_and_topology_has_an_example() -> None:
    found = {(file.parent.name, file.name.removesuffix("distjob.yaml")) for file in EXAMPLES}
    clusters = {("redis", "sentinel."), ("redis", "cluster.")}
    clusters |= {("etcd", "cluster."), ("zookeeper", "cluster.")}
    assert found == {(name, "") for name in ("sqlite", "redis", "etcd", "zookeeper")} | clusters


@pytest.mark.parametrize("backend", ["sqlite", "redis", "etcd", "zookeeper"])
def test_examples_mention_every_key(backend: str) -> None:
    """test_site.py checks that the reference page has every key."""
    examples = "".join(file.read_text() for file in (DEPLOY / backend).glob("*distjob.yaml"))
    for struct in nested_structs(backends.find(backend).settings):
        for key in struct.__struct_encode_fields__:
            assert f"{key}:" in examples
