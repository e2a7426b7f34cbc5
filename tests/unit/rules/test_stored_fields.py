"""stored_fields.txt lists every structure that is stored as JSON, in a store or on a host.

Stored data has a reader. So the test finds each call of a decoder in the source, and follows the
types that it decodes. The recordings in tests/compat cover the data that is plain text.
"""

from __future__ import annotations

import ast
import difflib
import re
import sys
from collections.abc import Iterator
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec import inspect

ROOT = Path(__file__).parents[3]
LISTING = Path(__file__).with_name("stored_fields.txt")
NOT_STORED = (
    "distjob.bench.",
    "distjob.cli.bench",
    "distjob.cli.demo.",
    "distjob.cli.output.json_format",
    "distjob.config.",
    "distjob.errors",
    "distjob.libvirt._calls.calls",
    "distjob.libvirt._install.finalizers",
    "distjob.serve.actions",
    "distjob.testing.",
)
"""The modules that decode only settings, messages or reports."""
DECODER = re.compile(r"(msgspec\.)?(json|msgpack)\.(decode|Decoder|loads?)|msgspec\.convert")
ADVICE = f"""\
The stored structures differ from {LISTING.name}. Earlier releases read and write the same data.

- A new field of a job goes under a new top-level key of its holder's `more`; write it with
  ticket.with_fields. The docstring of distjob/rules/codec.py compares the `more` fields.
- Add no field to a structure that "refuses unknown fields", even with an omitted default, and no
  item to a tuple, an enum or a literal. The last release would refuse the VM's whole record.
- A structure that "drops unknown fields" can get a last field with a default, if it may be lost
  whenever the last release rewrites the structure.
- Do not remove or rename a field, or change its type or default.

If the change follows these rules, apply this diff to {LISTING.name}. If a module decodes no
stored data, add it to NOT_STORED.
"""


def decoded_types(folder: Path, pattern: str) -> Iterator[tuple[str, Any]]:
    """Yield the module and the type of each call of a decoder. An untyped call has `Any`."""
    for file in folder.glob(pattern):
        module = ".".join(file.relative_to(folder).with_suffix("").parts)
        if module.startswith(NOT_STORED):
            continue
        text = file.read_text()
        alias = re.search(r"from (json|msgspec\S*) import .*\b(decode|Decoder|load|convert)", text)
        assert not alias, f"{module}: call a decoder by its full name, so that this test finds it"
        for node in ast.walk(ast.parse(text)) if DECODER.search(text) else ():
            if isinstance(node, ast.Call) and DECODER.fullmatch(ast.unparse(node.func)):
                types = [each.value for each in node.keywords if each.arg == "type"]
                types += node.args if node.func.attr == "Decoder" else node.args[1:]
                names = vars(import_module(module.removesuffix(".__init__")))
                yield module, eval(ast.unparse(types[0]), names) if types else Any


def describe(info: inspect.Type, sections: dict[str, list[str]]) -> str:
    """Return the name of a type, and add the structures and enums in it to ``sections``."""
    if hasattr(info, "cls"):
        name = f"{info.cls.__module__}.{info.cls.__name__}".removeprefix("distjob.")
        if name not in sections:
            sections[name] = []  # a structure can contain itself
            sections[name] += members(info, sections)
        return name
    details = []
    for key, value in msgspec.structs.asdict(info).items():
        for item in value if isinstance(value, tuple) else [value]:
            if isinstance(item, inspect.Type):
                details.append(describe(item, sections))
            elif item is not None:
                details.append(repr(item) if key == "values" else f"{key}={item}")
    if isinstance(info, inspect.UnionType):
        return " | ".join(details)
    name = type(info).__name__.removesuffix("Type").lower()
    return f"{name}[{', '.join(details)}]" if details else name


def members(info: Any, sections: dict[str, list[str]]) -> Iterator[str]:
    """Yield the values of an enum, or the options and the fields of a structure."""
    if issubclass(info.cls, Enum):
        yield from (repr(member.value) for member in info.cls)
        return
    if config := getattr(info.cls, "__struct_config__", None):
        options = [f"{'refuses' if config.forbid_unknown_fields else 'drops'} unknown fields"]
        options += [key for key in ("omit_defaults", "array_like", "tag") if getattr(config, key)]
        yield f"({', '.join(options)})"
    for field in info.fields:
        yield f"{field.encode_name}: {describe(field.type, sections)}{default_of(field)}"


def default_of(field: inspect.Field) -> str:
    if field.required:
        return ""
    value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    if value is msgspec.NODEFAULT or value is msgspec.UNSET or isinstance(value, msgspec.Raw):
        return " = absent"
    return f" = {value if isinstance(value, float) else msgspec.json.encode(value).decode()}"


def listing(*decoded: tuple[str, Any]) -> list[str]:
    sections: dict[str, list[str]] = {}
    readers = {
        f"{module} decodes {describe(inspect.type_info(annotation), sections)}"
        for module, annotation in decoded
    }
    lines = sorted(readers)
    for name, section in sorted(sections.items()):
        lines += ["", name, *(f"    {line}" for line in section)]
    return lines


def test_stored_structures_have_the_listed_fields():
    found = listing(
        *decoded_types(ROOT, "distjob/**/*.py"), *decoded_types(ROOT / "backends", "**/*.py")
    )
    listed = LISTING.read_text().splitlines()
    if diff := list(difflib.unified_diff(listed, found, "listed", "found", n=15, lineterm="")):
        pytest.fail("\n".join([ADVICE, *diff]), pytrace=False)


@pytest.mark.parametrize(
    "call",
    [
        "msgspec.json.decode(data, type=Outer).inner.get('a')",
        "msgspec.json.Decoder(Outer).decode(data)",
        "msgspec.convert(data, Outer)",
    ],
)
def test_nested_structure_of_a_new_module_is_found(call, tmp_path, monkeypatch, request):
    (tmp_path / "feature.py").write_text(
        "import msgspec\n"
        "class Inner(msgspec.Struct, forbid_unknown_fields=True): size: int = 0\n"
        "class Outer(msgspec.Struct): inner: dict[str, Inner | None]\n"
        f"def read(data): return {call}\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    request.addfinalizer(lambda: sys.modules.pop("feature", None))
    assert listing(*decoded_types(tmp_path, "*.py"))[:5] == [
        "feature decodes feature.Outer",
        "",
        "feature.Inner",
        "    (refuses unknown fields)",
        "    size: int = 0",
    ]
