"""Print the public surface of the distjob that is on ``sys.path``, one fact per line.

The same script describes a release (see releases.py) and the working tree (see test_surface.py), so
it avoids private names. Standard input is a JSON object with these keys:

- ``root``: the folder with the source tree;
- ``names``: dotted Python names to describe. A name that cannot be imported is left out;
- ``expand``: whether a module in ``names`` stands for all its public names;
- ``runnable``: the modules to try with ``python -m``.
"""

from __future__ import annotations

import ast
import contextlib
import dis
import enum
import inspect
import io
import json
import pkgutil
import re
import runpy
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.request
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import click
import msgspec
import prometheus_client
from click.testing import CliRunner

MISSING = object()
CREATED_BY_CLIENTS = frozenset({"Lease", "AsyncJobLease", "ResourceLease", "Leases", "Opening"})
"""Programs receive instances of these classes and never call their constructors."""
SPECIAL_METHODS = frozenset(
    f"__{name}__"
    for name in ("call", "enter", "exit", "aenter", "aexit", "await", "iter", "len", "getitem")
)


# Python names


def resolve(dotted: str) -> Any:
    """Return the object with this dotted name, or MISSING. Lazy exports are resolved."""
    try:
        return pkgutil.resolve_name(dotted)
    except (ImportError, AttributeError):
        return MISSING


def is_from_distjob(value: Any) -> bool:
    return (getattr(value, "__module__", None) or "").startswith("distjob")


def public_names(module: Any) -> Iterator[str]:
    """Yield the names in a module's ``__all__``, or else the public names that it defines."""
    if "__all__" in vars(module):
        yield from module.__all__
        return
    for node in ast.parse(inspect.getsource(module)).body:
        targets = getattr(node, "targets", [getattr(node, "target", node)])
        for target in (item for each in targets for item in getattr(each, "elts", [each])):
            name = getattr(target, "name", None) or getattr(target, "id", "_")
            if not name.startswith("_") and type(getattr(module, name)).__name__ not in {
                *("TypeVar", "ParamSpec", "Logger"),
            }:
                yield name


def literal(value: Any) -> str:
    """Return a default value as source text, or "..." if it has no stable text."""
    if isinstance(value, enum.Enum):
        value = value.value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return repr(float(value))
    return repr(value) if value is None or isinstance(value, bool | str | bytes) else "..."


class SourceText(str):
    """A string that `inspect.Signature` prints without quotes."""

    __repr__ = str.__str__


def signature(function: Any, *, method: bool = False) -> str:
    """Return a signature without annotations, and without ``self`` if it is a method's."""
    parameters = [
        parameter.replace(
            annotation=parameter.empty,
            default=parameter.empty
            if parameter.default is parameter.empty
            else SourceText(literal(parameter.default)),
        )
        for parameter in inspect.signature(function).parameters.values()
    ]
    if method and parameters and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[0]
    return str(inspect.Signature(parameters))


def struct_signature(cls: type[msgspec.Struct]) -> str:
    """Return a struct's signature. `inspect` fails if an annotation is not imported at run time."""
    defaults = dict(zip(cls.__struct_fields__[::-1], cls.__struct_defaults__[::-1], strict=False))
    parameters = []
    for name in cls.__struct_fields__:
        default = defaults.get(name, msgspec.NODEFAULT)
        parameters.append(name if default is msgspec.NODEFAULT else f"{name}={literal(default)}")
    if len(cls.__match_args__) < len(parameters):
        parameters.insert(len(cls.__match_args__), "*")
    return f"({', '.join(parameters)})"


def member_names(cls: type) -> set[str]:
    """Return the public members of a class, including the attributes that ``__init__`` sets."""
    names: set[str] = set()
    for base in filter(is_from_distjob, cls.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base)}
        if inspect.isfunction(constructor := vars(base).get("__init__")):
            instructions = dis.get_instructions(inspect.unwrap(constructor))
            names |= {step.argval for step in instructions if step.opname == "STORE_ATTR"}
    # Subclasses inherit the tests of the contract suite, but do not call them by name.
    return {name for name in names if not name.startswith(("_", "test_"))} | (
        names & SPECIAL_METHODS
    )


def describe_class(dotted: str, cls: type) -> Iterator[str]:
    yield f"class {dotted}"
    if issubclass(cls, enum.Enum):
        for name, member in cls.__members__.items():
            yield f"enum {dotted}.{name} = {member.value!r}"
    elif issubclass(cls, msgspec.Struct):
        yield f"def {dotted}.__init__{struct_signature(cls)}"
    elif cls.__name__ in CREATED_BY_CLIENTS:
        pass
    elif issubclass(cls, tuple) or is_from_distjob(cls.__init__):
        yield f"def {dotted}.__init__{signature(cls)}"
    if issubclass(cls, BaseException):
        for base in cls.__mro__[1:]:
            if not base.__name__.startswith("_") and base not in Exception.__mro__:
                yield f"base {dotted} {base.__name__}"
    for name in member_names(cls):
        member = inspect.getattr_static(cls, name, None)
        if isinstance(member, staticmethod | classmethod):
            yield f"def {dotted}.{name}{signature(getattr(cls, name))}"
        elif inspect.isfunction(member):
            yield f"def {dotted}.{name}{signature(member, method=True)}"
        else:
            yield f"attribute {dotted}.{name}"


def describe(dotted: str, *, expand: bool) -> Iterator[str]:
    value = resolve(dotted)
    if inspect.ismodule(value):
        yield f"module {dotted}"
        for name in public_names(value) if expand else ():
            yield from describe(f"{dotted}.{name}", expand=False)
    elif inspect.isclass(value) and is_from_distjob(value):
        yield from describe_class(dotted, value)
    elif inspect.isfunction(value):
        yield f"def {dotted}{signature(value)}"
    elif value is not MISSING:
        yield f"attribute {dotted}"


# The command


def choices(parameter: click.Parameter) -> Iterator[str]:
    """Yield the choices of a parameter. If distjob defines its type, try each job name."""
    for choice in getattr(parameter.type, "choices", ()):
        yield getattr(choice, "value", choice)
    if is_from_distjob(type(parameter.type)) and not accepts(parameter, "no such job"):
        for name in ("Job", "AgentJob", "AsyncJob"):
            values = (job.value for job in resolve(f"distjob.{name}"))
            yield from (value for value in values if accepts(parameter, value))


def accepts(parameter: click.Parameter, text: str) -> bool:
    try:
        return bool(parameter.type.convert(text, parameter, None) == text)
    except click.BadParameter:
        return False


def describe_command(command: click.Command, path: str) -> Iterator[str]:
    yield f"command {path}"
    context = click.Context(command)
    for parameter in command.params:
        is_option = isinstance(parameter, click.Option)
        for flag in (*parameter.opts, *parameter.secondary_opts) if is_option else ["ARGUMENT"]:
            if is_option:
                takes_value = not (parameter.is_flag or parameter.count)
                yield f"option {path} {flag}{' VALUE' * takes_value}"
                if not parameter.required:
                    yield f"optional {path} {flag}"
            yield from (f"choice {path} {flag} {choice}" for choice in choices(parameter))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from describe_command(command.get_command(context, name), f"{path} {name}")


def exit_codes(cli: click.Group) -> Iterator[str]:
    """Yield the exit code for each error class, and the values of the ``EX_*`` constants."""
    errors = resolve("distjob.errors")
    status = cli.get_command(click.Context(cli), "status")
    for name, cls in vars(errors).items():
        if inspect.isclass(cls) and issubclass(cls, errors.DistjobError) and name[0] != "_":
            error = cls.__new__(cls, "failed")  # bypass the constructors, which differ
            with mock.patch.object(status, "callback", side_effect=error):
                result = CliRunner().invoke(cli, ["status", "vm"])
            if isinstance(result.exception, SystemExit):
                yield f"exit-code {result.exit_code} for {name}"
    for name, module in list(sys.modules.items()):
        if name.startswith("distjob.cli."):
            yield from (f"exit-code {v}" for key, v in vars(module).items() if key[:3] == "EX_")


def describe_runnable(module: str) -> Iterator[str]:
    """Yield the flags that ``python -m MODULE --help`` lists."""
    result = None
    output = io.StringIO()
    sys.argv = [module, "--help"]
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        try:
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        except ImportError:
            return
        except SystemExit as stop:
            result = stop.code
    if not result:
        yield f"python -m {module}"
        for flag in re.findall(r"(?<![\w-])--[a-z][\w-]*", output.getvalue().partition("\n\n")[0]):
            yield f"python -m {module} {flag}"


# Schemas and stored records


def describe_schema(node: Any, path: str, definitions: dict[str, Any]) -> Iterator[str]:
    """Yield the keys of a JSON Schema with their types, choices and defaults."""
    if not isinstance(node, dict):
        return
    if "$ref" in node:
        yield from describe_schema(definitions[node["$ref"].split("/")[-1]], path, definitions)
    for option in (*node.get("anyOf", ()), *node.get("oneOf", ())):
        yield from describe_schema(option, path, definitions)
    types = node.get("type", [])
    yield from (f"{path}: {name}" for name in ([types] if isinstance(types, str) else types))
    yield from (f"{path}: choice {json.dumps(choice)}" for choice in node.get("enum", ()))
    if isinstance(node.get("default"), bool | int | float | str):
        yield f"{path}: default {literal(node['default'])}"
    for key, child in node.get("properties", {}).items():
        yield from describe_schema(child, f"{path}.{key}", definitions)
    for index, child in enumerate(node.get("prefixItems", ())):
        yield from describe_schema(child, f"{path}[{index}]", definitions)
    yield from describe_schema(node.get("items"), f"{path}[]", definitions)
    yield from describe_schema(node.get("additionalProperties"), f"{path}.*", definitions)


def schemas(cli: click.Group) -> Iterator[str]:
    documents = {"settings": resolve("distjob.config.json_schema")()}
    for name in ("status", "doctor"):
        result = CliRunner().invoke(cli, ["schema", name])
        if result.exit_code == 0:
            documents[name] = json.loads(result.stdout)
    for name, schema in documents.items():
        yield from describe_schema(schema, f"schema {name}", schema.get("$defs", {}))


def describe_type(info: msgspec.inspect.Type, path: str) -> Iterator[str]:
    """Yield the serialized fields of a type. `msgspec.json.schema` cannot describe `Raw`."""
    match info:
        case msgspec.inspect.StructType(fields=fields):
            for field in fields:
                yield from describe_type(field.type, f"{path}.{field.encode_name}")
        case msgspec.inspect.UnionType(types=types):
            for option in types:
                yield from describe_type(option, path)
        case msgspec.inspect.TupleType(item_types=types):
            for index, item in enumerate(types):
                yield from describe_type(item, f"{path}[{index}]")
        case msgspec.inspect.CollectionType(item_type=item):
            yield from describe_type(item, f"{path}[]")
        case msgspec.inspect.Metadata(type=inner):
            yield from describe_type(inner, path)
        case msgspec.inspect.EnumType(cls=cls):
            yield f"{path}: {cls.__name__}"  # the values are listed with the Python names
        case _:
            yield f"{path}: {type(info).__name__.removesuffix('Type').lower()}"


def record_fields() -> Iterator[str]:
    """Yield the serialized fields of the current record format, from the codec's decoders."""
    codec = resolve("distjob.rules.codec")
    for name, module in list(sys.modules.items()):
        if re.match(r"distjob\.(rules|limits|history|placement)\.", name):
            for decoder in vars(module).values():
                if isinstance(decoder, msgspec.json.Decoder):
                    info = msgspec.inspect.type_info(decoder.type)
                    yield from describe_type(info, f"record {codec.FORMAT}")


# Metrics and HTTP


def client_metrics() -> Iterator[str]:
    registry = prometheus_client.CollectorRegistry()
    resolve("distjob.hooks.metrics.Metrics")(registry)
    for metric in registry._collector_to_names:
        yield f"metric {metric._name} {metric._type}"
        yield from (f"metric {metric._name} label {label}" for label in metric._labelnames)


def store_verbs() -> Iterator[str]:
    """Yield the values of the label ``verb``: the effects that are named after a store's method."""
    for name in vars(resolve("distjob.protocol.effects")):
        verb = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
        if name[0].isupper() and hasattr(resolve("distjob.store.Store"), verb):
            yield f"verb {verb}"


def metrics_with_a_job(server: subprocess.Popen[str]) -> str:
    """Return the metrics once the server has read the store. Raise if it does not."""
    output = ""
    while not (url := re.search(r"serving (http://\S+/)", output)):
        line = server.stderr.readline()
        assert line, f"distjob serve did not start:\n{output}"
        output += line
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + 60
    while True:
        with opener.open(f"{url[1]}metrics", timeout=60) as response:
            text = response.read().decode()
        if "{" in text:  # only the metrics of jobs have labels
            return text
        assert time.monotonic() < deadline, f"distjob serve does not show the job:\n{text}"
        time.sleep(0.05)


def server_metrics() -> Iterator[str]:
    """Start ``distjob serve`` on loopback, hold a job, and yield the metrics that it exports."""
    import distjob

    store = f"sqlite://{Path.cwd()}/jobs.db"
    command = [sys.executable, "-m", "distjob", "serve", "--store", store]
    command += ["--host", "127.0.0.1", "--port", "0"]  # another test could take a port chosen here
    with (
        distjob.connect(store) as client,
        client.begin("vm", distjob.Job.MODIFY),
        subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server,
    ):
        try:
            text = metrics_with_a_job(server)
        except BaseException:
            server.kill()
            print(server.stderr.read(), file=sys.stderr)
            raise
        server.kill()
    for name, kind in re.findall(r"^# TYPE (\w+) (\w+)", text, re.MULTILINE):
        yield f"metric {name} {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", text, re.MULTILINE):
        yield from (f"metric {name} label {label}" for label in re.findall(r'(\w+)="', labels))


# The pytest plugin


def pytest_plugin(root: Path) -> Iterator[str]:
    """Yield the plugin's fixtures and options. An import would find the installed copy of it."""
    fixtures = {}

    def fixture(function: Any = None, *, scope: str = "function", **_: Any) -> Any:
        if function is None:
            return lambda function: fixture(function, scope=scope)
        fixtures[function.__name__] = scope
        return function

    parser = mock.Mock()
    parser.getgroup.return_value = parser
    for file in root.glob("distjob/**/_distjob_pytest.py"):
        with mock.patch("pytest.fixture", fixture):
            runpy.run_path(str(file))["pytest_addoption"](parser)
    for name, scope in fixtures.items():
        if not name.startswith("_"):
            yield f"pytest fixture {name}: {scope} scope"
    for flags, options in parser.addoption.call_args_list:
        yield from (f"pytest option {flag}" for flag in flags)
        if "--distjob-store" in flags:
            for choice in "all", *options["type"]("all"):
                yield f"pytest choice --distjob-store {choice}"


# Names that are only visible in the source


def source_nodes(root: Path) -> list[ast.AST]:
    files = [*root.glob("distjob/**/*.py"), *root.glob("backends/**/*.py")]
    texts = [file.read_text() for file in files]
    relevant = [text for text in texts if re.search(r"DISTJOB_|getLogger|Route\(", text)]
    return [node for text in relevant for node in ast.walk(ast.parse(text))]


def source_facts(root: Path) -> Iterator[str]:
    """Yield the environment variables, logger names and HTTP routes."""
    for hook in root.glob("deploy/libvirt/*"):
        yield from (f"environment {name}" for name in re.findall(r"DISTJOB_\w+", hook.read_text()))
    for node in source_nodes(root):
        match node:
            case ast.Constant(str(name)) | ast.keyword(arg=str(name)):
                if re.fullmatch(r"DISTJOB_[A-Z_]+", name):
                    yield f"environment {name}"
            case ast.Call(ast.Attribute(attr="getLogger"), [ast.Constant(name)]) if (
                "distjob" in name
            ):
                yield f"logger {name}"
            case ast.Call(ast.Name("Route"), [ast.Constant(path), *_], keywords):
                methods = [ast.literal_eval(k.value) for k in keywords if k.arg == "methods"]
                yield from (f"route {method} {path}" for method in (*methods, ["GET"])[0])


def entry_points(root: Path) -> Iterator[str]:
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    for group, entries in {"scripts": project["scripts"], **project["entry-points"]}.items():
        for name, target in entries.items():
            if resolve(target) is not MISSING:
                yield f"entry-point {group} {name}"
    yield from (f"extra {name}" for name in project["optional-dependencies"])


def surface(root: Path, names: list[str], expand: bool, runnable: list[str]) -> Iterator[str]:
    for name in names:
        yield from describe(name, expand=expand and (name == "distjob" or name not in runnable))
    cli = resolve("distjob.cli.app.cli")
    yield from describe_command(cli, "distjob")
    yield from exit_codes(cli)
    yield from schemas(cli)
    yield from record_fields()
    yield from client_metrics()
    yield from store_verbs()
    yield from server_metrics()
    yield from pytest_plugin(root)
    yield from source_facts(root)
    yield from entry_points(root)
    for module in runnable:
        yield from describe_runnable(module)


def main() -> None:
    request = json.load(sys.stdin)
    root = Path(request.pop("root"))
    warnings.simplefilter("ignore")
    # distjob.libvirt imports these. They need a compiler, so no test extra installs them.
    sys.modules["libvirt"] = sys.modules["libvirt_qemu"] = mock.MagicMock(libvirtError=OSError)
    assert Path(resolve("distjob").__file__).is_relative_to(root), "imported another distjob"
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        facts = set(surface(root, **request))
    print(*sorted(facts), sep="\n")


if __name__ == "__main__":
    main()
