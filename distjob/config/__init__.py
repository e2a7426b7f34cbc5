"""Settings: from a YAML file, a mapping or nothing, to typed, checked, frozen values.

    __init__.py   the settings all backends share; `load`, `open_backend`
    source.py     Python values -> a tree that knows its lines; the look of an error
    yamltree.py   a YAML file -> the same tree
    kinds.py      what a type annotation allows, in words
    build.py      the tree and a Struct type -> an object; ${VAR} and K_file; unknown keys
    meant.py      what somebody most likely meant
    backends.py   the entry points of ``distjob.backends``
    paste.py      settings as YAML, without secrets (what may be shown: `distjob.redact`)
    schema.py     JSON Schema of the file
    promises.py   what each backend promises, as a table

Every mistake is one ConfigError with file, line, key path and what would be right, and no error
ever shows a value. Imports no client library and knows no backend by name but the default's.
"""

from __future__ import annotations

import logging
import os
import re
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec

from distjob.backend.identity import Identity, Write
from distjob.config import backends
from distjob.config.build import FILE, Builder
from distjob.config.hints import for_path, for_store, home_of
from distjob.config.tree import Node, Source, read_python
from distjob.errors import ConfigError
from distjob.redact import shown
from distjob.store import AsyncStore, Store
from distjob.validation import MAX_TTL, MAX_WAIT, MIN_TTL, check_ttl, check_wait

__all__ = [
    "JobSettings",
    "SessionSettings",
    "Settings",
    "json_schema",
    "load",
    "open_backend",
    "open_backend_async",
    "shards_of",
]

log = logging.getLogger("distjob")
_NAMESPACE = r"^[A-Za-z0-9._-]{1,64}\Z"
_STORE_ID = r"^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\Z"
_A_STORE_ID = "a UUID in lower case, as 'distjob init' prints it"
_NO_IDENTITY = "backend {!r} does not keep an identity: remove this key"
_URL = re.compile(r"[a-z][a-z0-9+.-]*://")
_MAX_FILE = 1 << 20


class JobSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How jobs are asked for."""

    wait: Annotated[
        float,
        msgspec.Meta(ge=0, le=MAX_WAIT, description="Seconds that a begin waits for its job."),
    ] = 30.0
    max_queued: Annotated[
        int,
        msgspec.Meta(
            ge=0,
            le=1_000_000,
            description="Jobs held and waited for, of one VM, beyond which a begin is refused. "
            "0: no limit.",
        ),
    ] = 0

    def __post_init__(self) -> None:
        check_wait(self.wait)


class SessionSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How long a controller that went silent is believed to live."""

    ttl: Annotated[
        float,
        msgspec.Meta(
            ge=MIN_TTL,
            le=MAX_TTL,
            description="Seconds after which the jobs of a controller that died are free.",
        ),
    ] = 10.0

    def __post_init__(self) -> None:
        check_ttl(self.ttl)


class Common(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The keys of the file that are no backend's section."""

    namespace: Annotated[
        str,
        msgspec.Meta(
            pattern=_NAMESPACE,
            extra={"right": "text of 1 to 64 characters of A-Z a-z 0-9 . _ -"},
            description="1 to 64 of A-Z, a-z, 0-9, dot, underscore, hyphen. Controllers "
            "of one namespace share jobs.",
        ),
    ] = "default"
    store_id: Annotated[
        str,
        msgspec.Meta(
            pattern=_STORE_ID,
            extra={"right": f"text: {_A_STORE_ID}"},
            description="The identity that the namespace must have, as `distjob init` prints it. "
            "Any other store is refused, and so is one that has lost its data. Left out: the "
            "identity that a client finds when it connects.",
        ),
    ] = msgspec.field(default_factory=str)  # a factory keeps "" out of the schema
    controller: Annotated[
        str,
        msgspec.Meta(
            pattern=r"^[^\x00-\x1f\x7f]{1,255}\Z",
            extra={"right": "text of 1 to 255 characters on one line"},
            description="1 to 255 characters on one line, shown to people with the pid. "
            "Left out: the host's name.",
        ),
    ] = msgspec.field(default_factory=lambda: socket.gethostname() or "unknown")
    job: JobSettings = JobSettings()
    session: SessionSettings = SessionSettings()
    backend: Annotated[
        str,
        msgspec.Meta(
            description="The store that is used: the name of its section. Left out: the only "
            "section's, or sqlite where there is none."
        ),
    ] = "sqlite"


_SECTIONS: Mapping[str, type[msgspec.Struct]] = {"job": JobSettings, "session": SessionSettings}


class Settings(Common, frozen=True, kw_only=True):
    """What `load` returns. Immutable, to be shared freely; its repr shows no secret."""

    section: Any = None
    """The settings of the backend that is used, of the type that its `Backend` names."""
    templates: Mapping[str, str] = msgspec.field(default_factory=dict)
    """By key path, what to show in place of values that came from a variable or a file."""

    def __post_init__(self) -> None:
        if not re.match(_NAMESPACE, self.namespace):
            raise ConfigError("namespace: must be 1 to 64 characters of A-Z a-z 0-9 . _ -")
        if self.store_id != "" and not re.match(_STORE_ID, str(self.store_id)):
            raise ConfigError(f"store_id: must be {_A_STORE_ID}")

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """The fields, with secrets blotted out, for rich as well as for `repr`."""
        section = _Verbatim(shown(self.section, self.backend, self.templates))
        names = Common.__struct_fields__
        return [*((name, getattr(self, name)) for name in names), ("section", section)]

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"Settings({fields})"


class _Verbatim(str):
    """A text that is its own repr."""

    __slots__ = ()
    __repr__ = str.__str__


def sets(source: str | os.PathLike[str], key: str) -> bool:
    """Return whether ``source`` sets the top-level ``key`` itself. Raises ConfigError."""
    _, root = _read(source)
    return isinstance(root.value, dict) and not root.value.keys().isdisjoint((key, key + FILE))


def load(source: str | os.PathLike[str] | Mapping[str, Any] | Settings | None = None) -> Settings:
    """Read and check settings; nothing is connected to.

    ``source``: the path of a YAML file; a URL of the store, such as ``redis://localhost:6379/0``,
    which leaves all else as it is by default; a mapping of the same shape as the file (from code,
    ``${VAR}`` and ``K_file`` have their meaning there, too); None for the file that the environment
    variable DISTJOB_CONFIG names, else the defaults; or Settings, which are returned as they are.
    Relative paths in ``K_file``, and that of a store's file, are taken from the file's folder, in a
    mapping from the current one.

    Raises ConfigError, once, for the first mistake: it names file, line, key path and what would
    be right, and never shows a value. Thread-safe.
    """
    if isinstance(source, Settings):
        return source
    where, root = _read(source)
    builder = Builder(where)
    root = builder.expanded(root)
    if root.value is None:
        root = Node({})
    if not isinstance(root.value, dict):
        right = f"must be a mapping of settings, such as 'namespace: prod'{root.hint}"
        raise where.fail("", root.line, right)
    known = backends.installed()
    rest = {
        name: node
        for name, node in root.value.items()
        if name in Common.__struct_fields__ or name not in known
    }
    sections = {name: node for name, node in root.value.items() if name not in rest}
    for key, node in rest.items():
        if key not in Common.__struct_fields__:
            home = home_of(key, root.value, known, _SECTIONS, Common.__struct_defaults__[-1])
            if home:
                raise where.fail(key, node.line, f"unknown key; did you mean {home}?")
    common: Common = builder.struct(Node(rest, root.line), Common, "", more=known)
    if sections and not rest.keys() & {"backend", f"backend{FILE}"}:
        common = msgspec.structs.replace(common, backend=_only(sections, root, where))
    if common.backend not in known:
        line = next((rest[key].line for key in ("backend", "backend_file") if key in rest), 0)
        said = "" if "backend" in builder.templates else common.backend
        raise where.fail("backend", line, backends.unknown(said, known))
    built = {
        name: builder.build(node, backends.find(name).settings, name)
        for name, node in sections.items()
    }
    if common.backend not in built:
        settings = backends.find(common.backend).settings
        built[common.backend] = builder.build(Node({}, root.line), settings, common.backend)
    section = built[common.backend]
    if common.store_id and not backends.find(common.backend).identifies:
        raise where.fail("store_id", root.line_of("store_id"), _NO_IDENTITY.format(common.backend))
    common, section = _fit_to_ttl(common, section, sections.get(common.backend))
    if found := backends.mistake(common.backend, section, common.session.ttl):
        path, right = found
        line = root.line_of(path) or root.line_of("session.ttl") or root.line_of(common.backend)
        raise where.fail(path, line, builder.without_secrets(right))
    return Settings(
        **{name: getattr(common, name) for name in Common.__struct_fields__},
        section=section,
        templates=builder.templates,
    )


def _fit_to_ttl(common: Common, section: Any, node: Node | None) -> tuple[Common, Any]:
    """Raise the TTL to the store's minimum, and lower a default ``timeout`` to the TTL."""
    if common.session.ttl < (shortest := backends.shortest_ttl(common.backend)):
        from distjob._compat.settings import raise_ttl

        ttl = raise_ttl(common.backend, common.session.ttl, shortest)
        common = msgspec.structs.replace(common, session=SessionSettings(ttl=ttl))
    keys = node.value if node is not None and isinstance(node.value, dict) else {}
    if "timeout" not in keys and f"timeout{FILE}" not in keys:
        section = backends.limit_default_timeout(common.backend, section, common.session.ttl)
    return common, section


def _only(sections: Mapping[str, Node], root: Node, where: Source) -> str:
    """The store that is meant where none is named: that of the only section.

    A lock in a file of this host would else be taken for one in the server that was described.
    """
    name, *others = sections
    if others:
        line = next(iter(sections.values())).line or root.line
        said = f"say which is used: there are sections of {', '.join(sections)}"
        raise where.fail("backend", line, said)
    return name


def shards_of(settings: Settings) -> int:
    """How many stores the VMs are spread over: see `distjob.rules.shards`."""
    return backends.shards(settings.backend, _section(settings))


def identities_of(settings: Settings, write: Write = "never") -> list[Identity]:
    """Return the `Identity` of each shard, for one client."""
    if settings.store_id and not backends.find(settings.backend).identifies:
        raise ConfigError(f"store_id: {_NO_IDENTITY.format(settings.backend)}")
    first = Identity(settings.namespace, settings.session.ttl, settings.store_id, write)
    return [first, *(first.sibling() for _ in range(shards_of(settings) - 1))]


def open_backend(settings: Settings, shard: int = 0, identity: Identity | None = None) -> Store:
    """Connect to the store that ``settings`` name, or to one of its shards; the caller closes it.

    ``identity`` makes all shards of one client expect the same namespace; by default only
    ``store_id`` is expected.

    Raises ConfigError for a backend that is unknown, whose client library is missing (it says
    what to install) or whose server can't be used; BackendUnavailable if it can't be reached.
    """
    where = settings.backend, _section(settings), settings.namespace
    identity = identity or identities_of(settings)[0]
    return backends.connect(*where, settings.session.ttl, shard, identity=identity)


async def open_backend_async(
    settings: Settings, shard: int = 0, identity: Identity | None = None
) -> AsyncStore:
    """As `open_backend`, on asyncio: the store belongs to the event loop that runs."""
    where = settings.backend, _section(settings), settings.namespace
    identity = identity or identities_of(settings)[0]
    return await backends.connect_async(*where, settings.session.ttl, shard, identity=identity)


def _section(settings: Settings) -> Any:
    if settings.section is None:
        return load({"backend": settings.backend}).section
    return settings.section


def json_schema() -> dict[str, Any]:
    """JSON Schema (2020-12) of the whole file, with the sections of all installed backends."""
    from distjob.config.schema import file_schema

    return file_schema(Common)


def _read(source: object) -> tuple[Source, Node]:
    if source is None and (named := os.environ.get("DISTJOB_CONFIG")):
        source = Path(named)  # as the command does: they would have two stores else
    if source is None or isinstance(source, Mapping):
        where = Source("settings", Path())
        return where, read_python({} if source is None else source, where)
    if isinstance(source, str) and _URL.match(source):
        where = Source("the URL of the store", Path())
        return where, read_python(backends.of_url(source), where)
    if not isinstance(source, str | os.PathLike) or isinstance(fspath := os.fspath(source), bytes):
        raise ConfigError(
            "settings are the path of a YAML file, a URL, a mapping or None, not"
            f" {type(source).__name__}"
        )
    path = Path(fspath)
    where = Source(fspath, path.parent)
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_FILE + 1)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a path"
        raise where.fail("", 0, f"can't be read: {reason}{for_path(fspath)}") from None
    if data.startswith(b"SQLite format 3\0"):
        raise where.fail("", 0, f"is an SQLite store, not a settings file; {for_store(path)}")
    if len(data) > _MAX_FILE:
        raise where.fail("", 0, f"is larger than {_MAX_FILE} bytes: not a settings file")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise where.fail("", line, "is not UTF-8; save it as UTF-8") from None
    from distjob.config.yaml_reader import read_yaml  # a mapping needs no YAML

    root = read_yaml(text, where)
    if not root.value:
        log.warning("%s is empty: all settings are the defaults", where.name)
    return where, root
