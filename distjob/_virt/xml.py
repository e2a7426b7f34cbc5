"""Read XML as libvirt does, within the limits of its parser, libxml2.

No tree is built: only the open elements and the text are kept. Elements have byte offsets, so that
a caller can change one part of a document and leave all other bytes as they are.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from xml.parsers import expat

MAX_BYTES = 10_000_000
"""libxml2's limit for a text, applied to the document and to the expansion of its entities.

A daemon takes only 4 MiB from a client, but passes larger documents to its hooks.
"""
MAX_DEPTH = 256
"""The levels of elements below the root."""
MAX_NAME = 50_000
MAX_ENTITY_DEPTH = 40
MAX_DECLARED_ATTRIBUTES = 100
"""expat goes through the attributes that a DOCTYPE declares again for each element."""
_HEAD_BYTES = 100_000
"""The part of an oversized document that is read. libvirt prints a guest's UUID near the start."""

_BLANKS = " \t\r\n"
# These are compiled on first use, because a guest's start waits for the hook's imports.
_VALUE_OR_TAG_END = rb""""[^"]*"|'[^']*'|(>)"""
_REFERENCE = r"[&%][^&%;\s]+;"
_UUID = r"(?:[- ]*[0-9a-fA-F]{2}){16}"


class Element:
    """An element. ``start`` and ``end`` are the offsets of its two tags."""

    __slots__ = ("_first", "_texts", "attributes", "end", "has_text", "name", "start", "xmlns")

    def __init__(
        self, name: str, attributes: dict[str, str], start: int, xmlns: str, texts: bytearray
    ) -> None:
        self.name, self.attributes = name, attributes
        self.start = self.end = start
        self.xmlns = attributes.get("xmlns", xmlns)
        self.has_text = False
        """Whether the element itself has text outside of CDATA sections."""
        self._texts, self._first = texts, len(texts)

    def text(self) -> str:
        """Return the text of the element and its descendants. Valid only during its visit."""
        return self._texts[self._first :].decode()


def walk(xml: bytes, visit: Callable[[list[Element]], None]) -> None:
    """Call ``visit`` at the end of each element, with the elements from the root down to it.

    Raises:
        ValueError: The XML is malformed or exceeds a limit. All before that place was visited,
            but only the head of an oversized document.
    """
    data = xml if len(xml) <= MAX_BYTES else xml[:_HEAD_BYTES]
    # Namespace processing is off, because it rejects prefixes and URIs that libvirt accepts.
    parser = expat.ParserCreate(_encoding_of(data), intern=None)
    path: list[Element] = []
    texts = bytearray()

    def start(name: str, attributes: dict[str, str]) -> None:
        if len(path) > MAX_DEPTH:
            raise ValueError(f"elements are nested more than {MAX_DEPTH} levels deep")
        for item in (name, *attributes):
            if len(item) > MAX_NAME and max(map(len, item.split(":", 1))) > MAX_NAME:
                raise ValueError(f"a name is longer than {MAX_NAME} characters")
        xmlns = path[-1].xmlns if path else ""
        path.append(Element(name, attributes, parser.CurrentByteIndex, xmlns, texts))

    def end(_name: str) -> None:
        path[-1].end = parser.CurrentByteIndex
        if not data.startswith(b"&", path[-1].start):  # libvirt finds no element in an entity
            visit(path)
        path.pop()

    def add_text(text: str) -> None:
        element, after = path[-1], parser.CurrentByteIndex
        if not data.startswith(b"]]>", after):
            if not text.strip(_BLANKS) and _is_indentation(data, element, after):
                return
            element.has_text = True
        texts.extend(text.encode())

    parser.buffer_text = parser.specified_attributes = True
    parser.StartElementHandler, parser.EndElementHandler = start, end
    parser.CharacterDataHandler = add_text
    # With a handler, each of these ends the text before it.
    parser.CommentHandler = lambda _: None
    parser.ProcessingInstructionHandler = lambda *_: None
    parser.StartCdataSectionHandler = parser.EndCdataSectionHandler = lambda: None
    doctype = _Doctype(data)
    parser.EntityDeclHandler, parser.AttlistDeclHandler = doctype.add_entity, doctype.add_attribute
    parser.SetParamEntityParsing(expat.XML_PARAM_ENTITY_PARSING_ALWAYS)  # this opens no file
    try:
        parser.Parse(data, len(xml) <= MAX_BYTES)
    except (expat.ExpatError, LookupError) as error:  # the second: an unknown encoding
        raise ValueError(str(error)) from None
    finally:  # these refer to the parser, and would keep the document until a garbage collection
        parser.StartElementHandler = parser.EndElementHandler = parser.CharacterDataHandler = None
    check_size(len(xml))


def check_size(size: int) -> None:
    """Raise ValueError if a document of ``size`` bytes is too large."""
    if size > MAX_BYTES:
        raise ValueError(f"it is larger than {MAX_BYTES} bytes")


def is_at(path: list[Element], *names: str) -> bool:
    """Return whether the elements below the root have these names, and no namespace."""
    return (
        len(path) == len(names) + 1
        and path[-1].name == names[-1]
        and tuple(item.name for item in path[1:] if not item.xmlns) == names
    )


def parse_uuid(text: str) -> str:
    """Return the canonical form of a UUID. Raises ValueError where virUUIDParse fails."""
    if not re.fullmatch(_UUID, stripped := text.strip(_BLANKS)):
        raise ValueError(f"{text[:60]!r} is not a valid UUID")
    digits = stripped.replace("-", "").replace(" ", "").lower()
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def prepend(xml: bytes, parent: Element, child: bytes) -> bytes:
    """Return ``xml`` with ``child`` as the first content of ``parent``."""
    inside = _end_of_tag(xml, parent.start)
    if xml.endswith(b"/>", 0, inside):
        return b"%s>%s</%s>%s" % (xml[: inside - 2], child, parent.name.encode(), xml[inside:])
    return xml[:inside] + child + xml[inside:]


def end_of(xml: bytes, element: Element) -> int:
    """Return the offset after the last tag of ``element``."""
    inside = _end_of_tag(xml, element.start)
    return inside if xml.endswith(b"/>", 0, inside) else _end_of_tag(xml, element.end)


def _end_of_tag(xml: bytes, start: int) -> int:
    return next(
        item.end() for item in re.compile(_VALUE_OR_TAG_END).finditer(xml, start) if item[1]
    )


def _encoding_of(xml: bytes) -> str | None:
    """Return UTF-8 if the bytes are valid in it, or else None for the declared encoding."""
    if b"\0" in xml[:4]:  # expat would switch to UTF-16, which no C string can hold
        raise ValueError("it contains a null byte")
    try:
        xml.decode()
    except UnicodeError:
        return None
    return "utf-8"


def _is_indentation(xml: bytes, parent: Element, end: int) -> bool:
    """Return whether libxml2 drops the blanks before ``end``: those that only surround markup."""
    if parent.has_text:
        return False
    return not (xml.startswith(b"</", end) and xml.rfind(b"<", 0, end) == parent.start)


class _Doctype:
    """Checks each declaration before its first use.

    expat's own limit allows a hundredfold expansion, and older versions overflow the stack.
    """

    def __init__(self, xml: bytes) -> None:
        self._references = xml.count(b"&") + xml.count(b"%")
        self._attributes = 0
        self._entities: dict[str, tuple[int, int]] = {}
        """The expanded size and the depth, by reference. Both are 0 before the declaration."""

    def add_entity(self, name: str, is_parameter: int, value: str | None, *_: object) -> None:
        size, depth = len(value or ""), 1
        for match in re.finditer(_REFERENCE, value or ""):
            inner_size, inner_depth = self._entities.setdefault(match[0], (0, 0))
            size, depth = size + inner_size, max(depth, inner_depth + 1)
        if (reference := f"{'%' if is_parameter else '&'}{name};") in self._entities:
            raise ValueError(f"the entity {name[:60]!r} is used before its declaration")
        if depth > MAX_ENTITY_DEPTH:
            raise ValueError(f"entities are nested more than {MAX_ENTITY_DEPTH} levels deep")
        if size * self._references > MAX_BYTES:
            raise ValueError(f"its entities may expand to more than {MAX_BYTES} bytes")
        self._entities[reference] = (size, depth)

    def add_attribute(
        self, _tag: str, name: str, _type: str, default: str | None, *_: object
    ) -> None:
        self._attributes += 1
        if self._attributes > MAX_DECLARED_ATTRIBUTES:
            raise ValueError(f"its DOCTYPE declares more than {MAX_DECLARED_ATTRIBUTES} attributes")
        if name == "xmlns" and default:  # libvirt applies this default, which can hide <uuid>
            raise ValueError("its DOCTYPE sets a default namespace")
