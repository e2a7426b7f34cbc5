"""Read a caller's domain XML, and add a UUID to it without changing anything else. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple
from uuid import uuid4

from distjob._virt.xml import Element, check_size, is_at, parse_uuid, prepend, walk
from distjob.errors import BadRequest


class Identity(NamedTuple):
    """The UUID and the name in a domain's XML."""

    uuid: str
    """The UUID in libvirt's canonical form, or "" if libvirt would choose a random one."""
    name: str


def identity_of(xml: str) -> Identity:
    """Return the UUID and the name in a domain's XML. Raises BadRequest if it is malformed."""
    return _Domain(xml).identity


def with_uuid(xml: str) -> str:
    """Return ``xml``, with a random UUID if it has none. Raises BadRequest if it is malformed."""
    domain = _Domain(xml)
    if domain.identity.uuid:
        return xml
    # libvirt reads the first <uuid>. An empty one stays, so that a validation still rejects it.
    tag = "<uuid xmlns=''>" if domain.root.xmlns else "<uuid>"
    return prepend(xml.encode(), domain.root, f"{tag}{uuid4()}</uuid>".encode()).decode()


def contains_change(xml: str, old: str, new: str) -> bool:
    """Return whether ``xml`` is an edit of ``new`` that keeps all of its changes from ``old``."""
    given, before, after = (Counter(_contents(item)) for item in (xml, old, new))
    changed = (before - after) + (after - before)
    return bool(changed) and given != after and all(given[item] == after[item] for item in changed)


def outline(xml: str) -> list[int]:
    """Return a value that is equal for definitions that differ only in their backing chains."""
    return _contents(xml, lambda path: is_at(path[:4], "devices", "disk", "backingStore"))


def _contents(xml: str, is_ignored: Callable[[list[Element]], bool] = lambda _: False) -> list[int]:
    """Return a hash of each element of ``xml``, whatever their quotes and indentation."""
    contents: list[int] = []
    last_depth = 0

    def visit(path: list[Element]) -> None:
        nonlocal last_depth
        is_leaf, last_depth = len(path) >= last_depth, len(path)
        names, element = tuple(item.name for item in path), path[-1]
        text = element.text().strip() if is_leaf or element.has_text else ""
        if not is_ignored(path):
            contents.append(hash((names, frozenset(element.attributes.items()), text)))

    _walk(xml, visit)
    return contents


class _Domain:
    """Finds the identity that libvirt gives a domain.

    Without a ``<uuid>``, the last ``<sysinfo>`` that has a UUID in its first ``<system>`` decides.
    """

    root: Element
    identity: Identity

    def __init__(self, xml: str) -> None:
        self._texts: dict[str, str] = {}
        self._in_sysinfo = ""
        self._finished_sysinfo: Element | None = None
        _walk(xml, self._visit)

    def _visit(self, path: list[Element]) -> None:
        element, texts = path[-1], self._texts
        if len(path) == 1:
            uuid = texts.get("uuid") or ("" if "hwuuid" in texts else self._in_sysinfo)
            self.root = element
            self.identity = Identity(uuid and parse_uuid(uuid), texts.get("name", ""))
        elif element.name in ("uuid", "name", "hwuuid") and is_at(path, element.name):
            texts.setdefault(element.name, element.text())
        elif path[1].attributes.get("type") == "smbios" and path[1] is not self._finished_sysinfo:
            if is_at(path, "sysinfo", "system", "entry"):
                if element.attributes.get("name") == "uuid":
                    self._in_sysinfo = element.text() or self._in_sysinfo
                    self._finished_sysinfo = path[1]
            elif is_at(path, "sysinfo", "system"):
                self._finished_sysinfo = path[1]


def _walk(xml: str, visit: Callable[[list[Element]], None]) -> None:
    if not isinstance(xml, str):
        raise BadRequest(f"the domain XML must be a str, got {type(xml).__name__}")
    try:
        check_size(len(xml))
        walk(xml.encode(), visit)
    except ValueError as error:
        raise BadRequest(f"cannot parse the domain XML: {error}") from None
