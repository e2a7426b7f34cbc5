"""Read a caller's domain XML, and add a UUID to it without changing anything else. No I/O."""

from __future__ import annotations

import re
from collections import Counter
from typing import NamedTuple
from uuid import uuid4
from xml.parsers import expat

from distjob.errors import BadRequest

_TAG = re.compile(rb"""(?:[^>"']|"[^"]*"|'[^']*')*>""")


class _Element(NamedTuple):
    path: tuple[str, ...]
    """The tags below the root, down to this element."""
    attributes: dict[str, str]
    offset: int
    """The position of the start tag in the UTF-8 text."""
    parts: list[str]

    @property
    def text(self) -> str:
        return "".join(self.parts)


class Identity(NamedTuple):
    """The UUID and the name in a domain's XML."""

    uuid: str
    """The UUID in libvirt's canonical form, or "" if there is none."""
    name: str


def identity_of(xml: str) -> Identity:
    """Return the UUID and the name in a domain's XML. Raises BadRequest for malformed XML."""
    elements = _parse(xml)
    uuid, name = _find(elements, "uuid"), _find(elements, "name")
    return Identity(_canonical(uuid.text) if uuid else "", name.text if name else "")


def with_uuid(xml: str) -> str:
    """Return ``xml`` with the UUID that libvirt would choose, if it has none.

    That is the UUID in ``<sysinfo>``, or else a random one (virSysinfoSystemParseXML).
    """
    elements = _parse(xml)
    empty = _find(elements, "uuid")
    if empty is not None and _canonical(empty.text):
        return xml
    in_sysinfo = (
        _canonical(item.text)
        for item in elements
        if item.path == ("sysinfo", "system", "entry") and item.attributes.get("name") == "uuid"
    )
    uuid, data = (next(in_sysinfo, "") or str(uuid4())).encode(), xml.encode()
    start = (empty or elements[0]).offset
    tag = _TAG.match(data, start)
    end = tag.end() if tag else start
    if empty is None:
        uuid = b"<uuid>%s</uuid>" % uuid
    if data.endswith(b"/>", start, end):
        name = re.split(rb"[\s/]", data[start + 1 : end])[0]
        return (data[: end - 2] + b">%s</%s>" % (uuid, name) + data[end:]).decode()
    return (data[:end] + uuid + data[end:]).decode()


def contains_change(xml: str, old: str, new: str) -> bool:
    """Return whether ``xml`` is an edit of ``new`` that keeps all of its changes from ``old``."""
    given, before, after = _contents(xml), _contents(old), _contents(new)
    changed = (before - after) + (after - before)
    return bool(changed) and given != after and all(given[item] == after[item] for item in changed)


def _contents(xml: str) -> Counter[object]:
    """Return the elements of ``xml``, whatever their quotes, indentation and order."""
    return Counter(
        (item.path, frozenset(item.attributes.items()), item.text.strip()) for item in _parse(xml)
    )


def _canonical(text: str) -> str:
    digits = re.sub(r"[\s-]", "", text).lower()
    parts = (digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:])
    return "-".join(parts) if digits else ""


def _find(elements: list[_Element], tag: str) -> _Element | None:
    return next((item for item in elements if item.path == (tag,)), None)


def _parse(xml: str) -> list[_Element]:
    """Return all elements in document order. Like libvirt, accept undeclared namespace prefixes."""
    if not isinstance(xml, str):
        raise BadRequest(f"the domain XML must be a str, got {type(xml).__name__}")
    parser = expat.ParserCreate("utf-8")
    elements: list[_Element] = []
    unclosed: list[_Element] = []

    def start(tag: str, attributes: dict[str, str]) -> None:
        path = (*unclosed[-1].path, tag) if unclosed else ()
        elements.append(_Element(path, attributes, parser.CurrentByteIndex, []))
        unclosed.append(elements[-1])

    def add_text(text: str) -> None:
        unclosed[-1].parts.append(text)

    parser.StartElementHandler = start
    parser.EndElementHandler = lambda _: unclosed.pop()
    parser.CharacterDataHandler = add_text
    try:
        parser.Parse(xml.encode(), True)  # noqa: FBT003  it takes no keywords
    except (expat.ExpatError, UnicodeError) as error:
        raise BadRequest(f"cannot parse the domain XML: {error}") from None
    return elements
