"""The JSON schema in deploy/ describes today's settings."""

import json
import re
from pathlib import Path

import jsonschema
import yaml

from distjob.config import json_schema

DEPLOY = Path(__file__).parents[3] / "deploy"


def test_schema_is_up_to_date_and_each_example_refers_to_it() -> None:
    """To regenerate the schema, run ``distjob config schema > deploy/distjob.schema.json``."""
    schema = json.loads((DEPLOY / "distjob.schema.json").read_text())
    assert schema == json.loads(json.dumps(json_schema()))
    undescribed = [
        name for name, definition in schema["properties"].items() if "description" not in definition
    ]
    assert undescribed == []
    files = sorted(DEPLOY.glob("*/*distjob.yaml"))
    assert len(files) > 6
    for file in files:
        first_line = file.read_text().partition("\n")[0]
        match = re.fullmatch(r"# yaml-language-server: \$schema=(\S+)", first_line)
        assert match, file
        assert (file.parent / match[1]).samefile(DEPLOY / "distjob.schema.json")
        jsonschema.validate(yaml.safe_load(file.read_text()), schema)
