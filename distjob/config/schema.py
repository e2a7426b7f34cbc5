"""Generate the JSON Schema (2020-12) of the settings file, for editors and CI.

msgspec generates the schema of each Struct. This module adds the other things that `load` accepts:
a section for each backend, ``K_file`` keys, and ``${VAR}`` in place of any scalar.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from distjob._util.durations import DURATION_PATTERN
from distjob.config import backends
from distjob.config.build import FILE_SUFFIX
from distjob.config.field_types import (
    accepts_text,
    is_duration,
    is_text_list,
    list_separator,
    union_members,
)
from distjob.errors import ConfigError

Schema = dict[str, Any]
_VARIABLE = "variable"
_DURATION = "duration"
_QUOTED = {
    "integer": "^[0-9]+$",
    "boolean": "^([Tt]rue|TRUE|[Ff]alse|FALSE|[Yy]es|YES|[Nn]o|NO|[Oo]n|ON|[Oo]ff|OFF|[01])$",
}
"""The patterns for values in quotes. That of a duration covers the other numbers."""
_ANNOTATION_KEYS = ("description", "default")
_STRING_CONSTRAINTS = ("pattern", "minLength", "maxLength", "format")


def file_schema(common: type[msgspec.Struct]) -> Schema:
    """Return the schema of a file with the fields of ``common`` and a section for each backend."""
    sections = dict(_sections())
    structs = list(
        dict.fromkeys(s for top in (common, *sections.values()) for s in nested_structs(top))
    )
    references, defs = msgspec.json.schema_components(structs, ref_template="#/$defs/{name}")
    by_struct = dict(zip(structs, references, strict=True))
    for struct, reference in by_struct.items():
        name = reference["$ref"].rpartition("/")[2]
        defs[name] = _with_file_keys(_with_variables(defs[name]), struct)
    top = defs.pop(by_struct[common]["$ref"].rpartition("/")[2])
    for name in sorted(backends.installed()):
        section = by_struct[sections[name]] if name in sections else {"type": "object"}
        top["properties"][name] = _or_null(section, defs)
    for name in ("job", "limits", "session"):
        top["properties"][name] = _or_null(top["properties"][name], defs)
    defs[_VARIABLE] = {
        "description": "Text in which ${NAME} is replaced by an environment variable.",
        "type": "string",
        "pattern": r"\$\{[A-Za-z_][A-Za-z0-9_]*\}",
    }
    defs[_DURATION] = {
        "description": "A duration with units, such as 500ms, 30s or 1h30m.",
        "type": "string",
        "pattern": DURATION_PATTERN,
    }
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$id": "urn:distjob:settings:1",  # a URN, because the schema depends on the backends
        **top,
        "type": ["object", "null"],  # an empty file is all defaults
        "title": "distjob settings",
        "description": "The settings file of distjob, with a section for each installed backend.",
        "$defs": defs,
    }


def _sections() -> Iterator[tuple[str, type[msgspec.Struct]]]:
    for name in backends.installed():
        try:
            yield name, backends.find(name).settings
        except ConfigError:
            continue  # A broken backend is reported only when it is selected.


def nested_structs(annotation: Any) -> Iterator[type[msgspec.Struct]]:
    """Yield every Struct class that occurs in a type annotation, recursively."""
    for member in union_members(annotation):
        if isinstance(member, type) and issubclass(member, msgspec.Struct):
            yield member
            for field in msgspec.structs.fields(member):
                yield from nested_structs(field.type)
        else:
            for argument in get_args(member):
                yield from nested_structs(argument)


def _with_variables(schema: Any) -> Any:
    """Return ``schema``, extended to allow ``${VAR}`` and quotes wherever it rejects free text."""
    if isinstance(schema, list):
        return [_with_variables(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    literal_keys = ("default", "enum", "const", "required", "examples")
    schema = {key: v if key in literal_keys else _with_variables(v) for key, v in schema.items()}
    if isinstance(pattern := schema.get("pattern"), str):
        schema["pattern"] = pattern.replace(r"\Z", "$")  # JavaScript has no \Z
    constrained = schema.get("type") == "string" and any(
        key in schema for key in _STRING_CONSTRAINTS
    )
    if constrained or "enum" in schema or schema.get("type") in ("integer", "number", "boolean"):
        annotations = {key: schema.pop(key) for key in _ANNOTATION_KEYS if key in schema}
        forms = [schema, {"$ref": f"#/$defs/{_VARIABLE}"}]
        if quoted := _QUOTED.get(schema.get("type", "")):
            forms.append({"type": "string", "pattern": quoted})
        return {"anyOf": forms, **annotations}
    return schema


def _with_file_keys(schema: Schema, struct: type[msgspec.Struct]) -> Schema:
    """Allow ``K_file`` instead of each text key ``K``, and forbid unknown keys.

    Also allow the other spellings of lists and durations.
    """
    properties, required = schema["properties"], set(schema.get("required", ()))
    rules: list[Schema] = []
    for field in msgspec.structs.fields(struct):
        name, file_key = field.encode_name, field.encode_name + FILE_SUFFIX
        if other := _other_spelling(field.type):
            annotations = {
                k: properties[name].pop(k) for k in _ANNOTATION_KEYS if k in properties[name]
            }
            properties[name] = {"anyOf": [properties[name], other], **annotations}
        if not accepts_text(field.type) or file_key in properties:
            continue
        properties[file_key] = {
            "description": f"A file whose content is the value of {name!r}.",
            "type": "string",
            "minLength": 1,
        }
        rules.append({"not": {"type": "object", "required": [name, file_key]}})
        if name in required:
            required.discard(name)
            rules.append({"anyOf": [{"required": [name]}, {"required": [file_key]}]})
    schema["required"] = sorted(required)
    schema["additionalProperties"] = False
    if rules:
        schema["allOf"] = rules
    return schema


def _other_spelling(annotation: Any) -> Schema | None:
    """Return the schema of the second form in which a field of this type can be written, if any."""
    if list_separator(annotation):
        return {"type": "array", "items": {"type": "string"}, "minItems": 1}
    if is_text_list(annotation):
        return {"description": "The items, separated by commas.", "type": "string", "minLength": 1}
    return {"$ref": f"#/$defs/{_DURATION}"} if is_duration(annotation) else None


def _or_null(schema: Schema, defs: dict[str, Schema]) -> Schema:
    """Return the schema of a section that may also be empty (null).

    The description and default move next to ``anyOf``, because editors ignore them inside it.
    """
    target = defs.get(schema.get("$ref", "").rpartition("/")[2], {})
    text = schema.pop("description", None) or target.get("description")
    description = {"description": text} if text else {}
    default = {"default": schema.pop("default")} if "default" in schema else {}
    return {**description, "anyOf": [schema, {"type": "null"}], **default}
