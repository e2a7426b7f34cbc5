"""Suggestions that configuration errors offer, such as "did you mean session.ttl?".

No suggestion includes the value of a setting, because any value may be a secret.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from distjob.config import backends
from distjob.config.build import FILE_SUFFIX
from distjob.config.tree import Node
from distjob.errors import ConfigError

if TYPE_CHECKING:
    import msgspec


BACKEND_BY_LIBRARY = {
    "redis": "redis",
    "kazoo": "zookeeper",
    **dict.fromkeys(("etcd3", "pyetcd", "grpc"), "etcd"),
}


def backend_of_client(client: object) -> str:
    """Return the backend whose library ``client`` comes from, or "" if there is none."""
    for base in client.__class__.__mro__:  # a proxy, such as Flask's, reports its target's class
        if backend := BACKEND_BY_LIBRARY.get(base.__module__.partition(".")[0]):
            return backend
    return ""


def client_hint(source: object) -> str:
    """Return the call to use if ``source`` is a store's client or a factory, otherwise ""."""
    if backend_of_client(source) or callable(source):
        return "; pass a client beside the settings: connect('distjob.yaml', client=client)"
    return ""


def refuse_keywords(names: Iterable[str]) -> NoReturn:
    """Raise `TypeError` for keyword arguments that `connect` does not accept."""
    keywords = ", ".join(f"{name}=" for name in names)
    raise TypeError(
        f"connect() does not accept {keywords}; pass a store URL, the path of a YAML file, or one"
        " mapping, as in connect({'redis': {'url': 'redis://host:6379/0'}, 'session': {'ttl': 10}})"
    )


def missing_file_hint(text: str) -> str:
    """Return a hint for a missing settings file whose path looks like an address or backend name.

    The result is empty for any other path.
    """
    scheme, colon, rest = text.partition(":")
    if rest.isdecimal():
        return "; for a server give its URL, such as redis://host:6379 or etcd://host:2379"
    if scheme not in backends.installed() or (not colon and scheme != text):
        return ""
    return f"; to use the backend of that name, give a mapping or a URL: {scheme}://..."


def sqlite_file_hint(path: Path) -> str:
    """Return a hint for an SQLite database that was passed instead of a settings file."""
    return f"give the URL sqlite://{path.absolute()}, or the mapping {{'sqlite': {{'path': ...}}}}"


def suggest_key_path(
    key: str,
    root: Mapping[str, Node],
    installed: Collection[str],
    sections: Mapping[str, type[msgspec.Struct]],
) -> str:
    """Return the full path of a key that was misplaced at the top level, such as ``session.ttl``.

    The common sections and the backends that the file uses are searched first, because the key may
    only lack its indentation. Any other backend is suggested only if no second one has the key.

    Args:
        key: The unknown top-level key.
        root: The top-level mapping of the file.
        installed: The names of the installed backends.
        sections: The types of the sections that belong to no backend, by name.

    Returns:
        The key path, or an empty string if there is no good guess.
    """
    candidates = dict(sections)
    selected = root["backend"].value if "backend" in root else None
    for name in [*(name for name in root if name in installed), selected]:
        if isinstance(name, str) and name in installed:
            candidates[name] = backends.find(name).settings
    if matches := _matching_paths(key, candidates):
        return matches[0]
    others = _matching_paths(key, dict(_loadable_settings(installed)))
    return others[0] if len(others) == 1 else ""


def _loadable_settings(installed: Collection[str]) -> Iterator[tuple[str, type[msgspec.Struct]]]:
    """Yield the name and settings type of each backend, skipping those that fail to load."""
    for name in installed:
        with suppress(ConfigError):
            yield name, backends.find(name).settings


def _matching_paths(key: str, sections: Mapping[str, type[msgspec.Struct]]) -> list[str]:
    """Return each ``section.field`` that ``key`` could be a spelling of."""
    return [
        f"{section}.{field}"
        for section, struct in sections.items()
        for field in struct.__struct_encode_fields__
        if key in (field, f"{field}{FILE_SUFFIX}", f"{section}_{field}", f"{section}.{field}")
    ]
