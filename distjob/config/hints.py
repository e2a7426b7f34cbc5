"""What somebody most likely meant by settings that can't be: what errors add as advice.

No text here shows a value, since any value can be a secret.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from distjob.config import backends
from distjob.config.build import FILE
from distjob.config.tree import Node
from distjob.errors import ConfigError

if TYPE_CHECKING:
    import msgspec


def refuse_keywords(names: Iterable[str]) -> NoReturn:
    """`connect` was called with keyword arguments that it does not take."""
    given = ", ".join(f"{name}=" for name in names)
    raise TypeError(
        f"connect() takes no {given}: give the settings as one mapping, as in"
        " connect({'redis': {'url': 'redis://host:6379/0'}, 'session': {'ttl': 10}}),"
        " or as the store's URL, or as the path of a YAML file"
    )


def for_path(text: str) -> str:
    """What to add if there is no settings file ``text``: the URL that may be meant by it."""
    scheme, colon, rest = text.partition(":")
    if rest.isdecimal():
        return "; for a server give its URL, such as redis://host:6379 or etcd://host:2379"
    if scheme not in backends.installed() or (not colon and scheme != text):
        return ""
    return f"; for the store of that name give a mapping, or a URL: {scheme}://..."


def for_store(path: Path) -> str:
    """What to write for an SQLite file that was given in place of settings."""
    return f"give the URL sqlite://{path.absolute()}, or the mapping {{'sqlite': {{'path': ...}}}}"


def home_of(
    key: str,
    root: Mapping[str, Node],
    known: Collection[str],
    sections: Mapping[str, type[msgspec.Struct]],
    default: str,
) -> str:
    """Where a key that stands at the top belongs, as in ``session.ttl``; empty if nowhere.

    ``sections``: those that belong to no backend; ``default``: the backend that is used if none is
    named. A backend whose section is in the file comes first: the key may lack its indent. Of the
    others only one that is alone with such a key can be meant.
    """
    homes = dict(sections)
    named = root["backend"].value if "backend" in root else default
    for name in [*(name for name in root if name in known), named]:
        if isinstance(name, str) and name in known:
            homes[name] = backends.find(name).settings
    if likely := _fields(key, homes):
        return likely[0]
    others = _fields(key, dict(_found(known)))
    return others[0] if len(others) == 1 else ""


def _found(known: Collection[str]) -> Iterator[tuple[str, type[msgspec.Struct]]]:
    """The settings of all backends but those that are broken, which nobody has named."""
    for name in known:
        with suppress(ConfigError):
            yield name, backends.find(name).settings


def _fields(key: str, sections: Mapping[str, type[msgspec.Struct]]) -> list[str]:
    """Those that ``key`` may name, with their sections."""
    return [
        f"{section}.{field}"
        for section, struct in sections.items()
        for field in struct.__struct_encode_fields__
        if key in (field, f"{field}{FILE}", f"{section}_{field}", f"{section}.{field}")
    ]
