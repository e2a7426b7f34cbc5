"""Read settings from a file, a URL or a mapping, and check them as a whole."""

from __future__ import annotations

import os
import re
import unicodedata
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from distjob._util.redact import parsing_secrets
from distjob._util.text import (
    has_line_break,
    line_break_hint,
    name_invisible,
    path_without_line_end,
    plain_text,
)
from distjob._util.url import split_url
from distjob.backend.sections import InvalidSetting, check_timeout
from distjob.config import backends
from distjob.config.build import FILE_SUFFIX, Builder
from distjob.config.hints import client_hint, missing_file_hint, sqlite_file_hint, suggest_key_path
from distjob.config.settings import NO_IDENTITY, Common, JobSettings, SessionSettings, Settings
from distjob.config.tree import Node, Origin, child_path, read_python
from distjob.config.unnamed import missing_address, require_store
from distjob.config.urls import url_to_mapping
from distjob.errors import ConfigError
from distjob.history.rules import HistorySettings

_MAX_FILE_BYTES = 1 << 20


_QUOTES = "\"'`\u2018\u2019\u201c\u201d\u201e\u00ab\u00bb"
_JOINER = re.compile(r"(?<=[^\x00-\u024f])[\u200c\u200d\ufe0f]")
"""The invisible characters that belong to the spelling of some scripts, and of emoji."""
_COMMON_SECTIONS: Mapping[str, type[msgspec.Struct]] = {
    "job": JobSettings,
    "session": SessionSettings,
    "history": HistorySettings,
}


def has_key(source: str | os.PathLike[str], key: str) -> bool:
    """Return whether the settings file sets ``key``, directly or as ``key_file``.

    A key in a section is written as in ``redis.url``.

    Raises:
        ConfigError: The file cannot be read or parsed.
    """
    return read_source(source)[1].find(key) is not None


def load(source: str | os.PathLike[str] | Mapping[str, Any] | Settings | None = None) -> Settings:
    """Read and validate settings, without connecting to the store. Thread-safe.

    A value, or a pattern in ``limits``, can contain ``${VAR}``, which is replaced by that
    environment variable. A text key ``K`` can be written as ``K_file``, with the path of a file
    that contains the value. Both also work in a mapping. Relative paths in ``K_file``, the TLS
    files and ``sqlite.path`` start at the directory of the settings file, or at the current
    directory for a mapping. A TLS file that exists in the current directory comes first.

    In a file without ``store_id``, ``sqlite.path`` must be the same for every reader. It cannot
    have a variable or ``~``, and cannot be relative if the file is a symlink to another folder.

    The settings must name a store: there is no default.

    Args:
        source: One of the following.

            - The path of a YAML file.
            - A store URL, such as ``redis://localhost:6379/0``. Other settings keep their defaults.
            - A mapping with the same structure as the file.
            - `Settings`, which are returned unchanged.
            - None: the file named by ``DISTJOB_CONFIG``.

    Returns:
        The validated settings.

    Raises:
        ConfigError: The settings are invalid. The message describes the first problem, with file,
            line, key path and the expected value. It never includes the actual value.
    """
    try:
        return load_and_check(source)[0]
    finally:
        del source  # see `load_and_check`


def load_and_check(
    source: object,
    variables: Mapping[str, str] | None = None,
    ignored: Collection[str] = (),
    backend: str = "",
) -> tuple[Settings, str]:
    """Load settings like `load`, and also return their `missing_address`.

    In ``${NAME}``, ``variables`` take precedence over the environment. The top-level keys in
    ``ignored`` count as absent. ``backend`` applies if the settings select none.
    """
    if isinstance(source, Settings):
        return source, ""
    if source is None and (file := os.environ.get("DISTJOB_CONFIG")):
        source = Path(file)  # never a URL, because the command takes the variable as a path
    try:
        with parsing_secrets():
            return _load(source, variables, ignored, backend)
    finally:
        del source, variables  # error trackers record variables, and these may have a password


def _load(
    source: object, variables: Mapping[str, str] | None, ignored: Collection[str], backend: str
) -> tuple[Settings, str]:
    origin, root = read_source(source)
    if ignored and isinstance(root.value, dict):
        root.value = {key: node for key, node in root.value.items() if key not in ignored}
    builder = Builder(origin, variables)
    root = builder.expand_variables(root)
    if root.value is None:
        root = Node({})
    if not isinstance(root.value, dict):
        message = f"must be a mapping of settings, such as 'namespace: prod'{root.hint}"
        raise origin.error("", root.line, message)
    installed = backends.installed()
    common_nodes = {
        name: node
        for name, node in root.value.items()
        if name in Common.__struct_fields__ or name not in installed
    }
    sections = {name: node for name, node in root.value.items() if name not in common_nodes}
    for key, node in common_nodes.items():
        if key not in Common.__struct_fields__:
            key_path = suggest_key_path(key, root.value, installed, _COMMON_SECTIONS)
            if key_path:
                raise origin.error(key, node.line, f"unknown key; did you mean {key_path}?")
    common: Common = builder.build_struct(
        Node(common_nodes, root.line), Common, "", extra_keys=installed
    )
    _check_patterns(common.limits, root, origin)
    if not common_nodes.keys() & {"backend", f"backend{FILE_SUFFIX}"}:
        backend = _infer_backend(sections, root, origin) if sections else backend
        common = msgspec.structs.replace(common, backend=backend)
    require_store(root, common.backend, sections, None if source is None else origin)
    if common.backend not in installed:
        line = next(
            (common_nodes[key].line for key in ("backend", "backend_file") if key in common_nodes),
            0,
        )
        name = "" if "backend" in builder.templates else common.backend  # may be a secret
        message = backends.unknown_backend_message(name, installed)
        raise origin.error("backend", line, message + line_break_hint(common.backend))
    built = {
        name: builder.build(node, backends.find(name).settings, name)
        for name, node in sections.items()
    }
    if common.backend not in built:
        struct = backends.find(common.backend).settings
        built[common.backend] = builder.build(Node({}, root.line), struct, common.backend)
    section = built[common.backend]
    builder.check_shared_paths(common.backend, common.store_id)
    if common.store_id and not backends.find(common.backend).identifies:
        raise origin.error("store_id", root.line_of("store_id"), NO_IDENTITY.format(common.backend))
    section = _fit_to_ttl(common, section, sections.get(common.backend))
    if problem := check_against_ttl(common.backend, section, common.session.ttl):
        path, message = problem
        line = root.line_of(path) or root.line_of("session.ttl") or root.line_of(common.backend)
        raise origin.error(path, line, builder.without_secrets(message))
    settings = Settings(
        **{name: getattr(common, name) for name in Common.__struct_fields__},
        section=section,
        templates=builder.templates,
    )
    return settings, missing_address(root, common.backend)


def _check_patterns(limits: Mapping[str, int], root: Node, origin: Origin) -> None:
    """Refuse a pattern with stray characters, which would leave its resources without a limit."""
    for pattern in limits:
        if pattern != pattern.strip().strip(_QUOTES) and not has_line_break(pattern):
            message = (
                "the pattern begins or ends with white space or a quotation mark;"
                ' write it with straight quotes, as in "*/out"'
            )
        elif hidden := next(filter(_is_invisible, _JOINER.sub("", pattern)), ""):
            message = (
                f"the pattern has {name_invisible(hidden)};"
                " type it again, or write ? to match that character"
            )
        else:
            continue
        line = root.value["limits"].value[pattern].line
        raise origin.error(child_path("limits", pattern), line, message)


def _is_invisible(character: str) -> bool:
    """Return whether a character shows as nothing, or as a space that it is not."""
    is_format_or_space = unicodedata.category(character) in ("Cc", "Cf", "Zs", "Zl", "Zp")
    return character != " " and (is_format_or_space or "\ufe00" <= character <= "\ufe0f")


def _fit_to_ttl(common: Common, section: Any, node: Node | None) -> Any:
    """Lower a default ``timeout`` to the TTL."""
    keys = node.value if node is not None and isinstance(node.value, dict) else {}
    if "timeout" not in keys and f"timeout{FILE_SUFFIX}" not in keys:
        section = limit_default_timeout(common.backend, section, common.session.ttl)
    return section


def _infer_backend(sections: Mapping[str, Node], root: Node, origin: Origin) -> str:
    """Return the backend to use if ``backend`` is not set: the one of the only section."""
    name, *others = sections
    if others:
        line = next(iter(sections.values())).line or root.line
        message = f"is required, because there are several sections: {', '.join(sections)}"
        raise origin.error("backend", line, message)
    return name


def section_of(settings: Settings) -> Any:
    """Return the backend's section, or its defaults if ``settings`` was built without one."""
    if settings.section is None:
        return load({"backend": settings.backend}).section
    return settings.section


def read_source(source: object) -> tuple[Origin, Node]:
    """Parse a file, a URL, a mapping or None. Return its origin, for errors, and its tree."""
    if source is None or isinstance(source, Mapping):
        origin = Origin("settings")
        return origin, read_python({} if source is None else source, origin)
    if isinstance(source, str):
        source = plain_text(source)
    if isinstance(source, str) and split_url(source):
        origin = Origin("store URL")
        return origin, read_python(url_to_mapping(source), origin)
    if not isinstance(source, str | os.PathLike) or isinstance(fspath := os.fspath(source), bytes):
        raise ConfigError(
            "settings must be the path of a YAML file, a URL, a mapping or None,"
            f" got {type(source).__name__}{client_hint(source)}"
        )
    fspath = path_without_line_end(fspath)
    path = Path(fspath)
    origin = Origin(fspath, path)
    try:
        with path.open("rb") as file:
            data = file.read(_MAX_FILE_BYTES + 1)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a valid path"
        raise origin.error("", 0, f"cannot be read: {reason}{missing_file_hint(fspath)}") from None
    if data.startswith(b"SQLite format 3\0"):
        raise origin.error(
            "", 0, f"is an SQLite store, not a settings file; {sqlite_file_hint(path)}"
        )
    if len(data) > _MAX_FILE_BYTES:
        raise origin.error("", 0, f"is larger than {_MAX_FILE_BYTES} bytes; is it a settings file?")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise origin.error("", line, "is not UTF-8; save it as UTF-8") from None
    from distjob.config.yaml_reader import read_yaml  # imported late: only files need PyYAML

    return origin, read_yaml(text, origin)


def limit_default_timeout(name: str, section: Any, ttl: float) -> Any:
    """Return ``section`` with its default ``timeout`` lowered to ``ttl``, if that is required."""
    if backends.find(name).check is check_timeout and section.timeout > ttl:
        return replace(section, timeout=ttl)
    return section


def check_against_ttl(name: str, section: Any, ttl: float) -> tuple[str, str] | None:
    """Check a backend's ``section`` against the session TTL.

    Returns:
        The key path and the message of the first problem, or None if there is none.
    """
    backend = backends.find(name)
    shortest = min((each.shortest_ttl for each in backend.promises.values()), default=0.0)
    if ttl < shortest:
        return "session.ttl", f"must be at least {shortest:g}, the minimum for {name}"
    try:
        if backend.check is not None:
            backend.check(section, ttl)
    except InvalidSetting as error:
        return f"{name}.{error.key}", error.right
    return None
