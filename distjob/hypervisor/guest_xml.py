"""Read a guest's UUID and migration mark from its XML, and write a new mark.

Other hooks may have printed the XML in any equivalent form, and libvirt and later hooks read the
result. So expat only locates the elements, and a change replaces bytes: all others stay the same.
"""

from __future__ import annotations

import re
from xml.parsers import expat

from distjob.errors import BadRequest

NAMESPACE = "urn:distjob:migration"
_TAG = re.compile(rb"""<(?:[^>"']|"[^"]*"|'[^']*')*>""")


class _Element:
    """An element. ``start`` and ``end`` are the offsets of its two tags."""

    def __init__(self, name: str, attributes: dict[str, str], start: int) -> None:
        self.name, self.attributes = name, attributes
        self.start = self.end = start
        self.text = ""
        self.children: list[_Element] = []

    def find(self, name: str) -> _Element | None:
        """Return the first child of this name, which is the one that libvirt reads."""
        return next((child for child in self.children if child.name == name), None)


class GuestXML:
    """The XML of a domain. ``uuid`` is in canonical form, and ``mark`` is empty if there is none.

    Raises:
        BadRequest: The XML has no readable UUID.
    """

    def __init__(self, xml: bytes) -> None:
        self._xml = xml
        # An error after the UUID must not prevent a release. libvirt prints whatever bytes a client
        # has set as the title of a running guest.
        document, self._error = _parse(xml)
        self._domain = document.find("domain") or document
        uuid = self._domain.find("uuid")
        digits = re.sub(r"[\s-]", "", uuid.text if uuid else "").lower()  # as libvirt accepts it
        if not (
            parts := re.fullmatch("([0-9a-f]{8})" + 3 * "([0-9a-f]{4})" + "([0-9a-f]{12})", digits)
        ):
            raise self._unusable(self._error or "it has no valid <uuid>")
        self.uuid = "-".join(parts.groups())
        self._metadata = self._domain.find("metadata")
        self._marks = _marks(self._domain, self._metadata) if self._metadata else []
        self.mark = self._marks[0].attributes.get("id", "") if self._marks else ""

    def with_mark(self, mark: str) -> bytes:
        """Return the XML with ``mark`` instead of any other. Raise BadRequest if it is invalid."""
        if self._error:
            raise self._unusable(self._error)
        xml = self._xml
        new = f'<distjob:migration xmlns:distjob="{NAMESPACE}" id="{mark}"/>'.encode()
        if self._metadata is None:
            return b"%s<metadata>%s</metadata>%s" % (
                xml[: self._domain.end],
                new,
                xml[self._domain.end :],
            )
        for old in reversed(self._marks):
            xml = xml[: old.start] + xml[self._end_of(old) :]
        inside = self._end_of_tag(self._metadata.start)
        if xml.endswith(b"/>", 0, inside):
            return b"%s>%s</metadata>%s" % (xml[: inside - 2], new, xml[inside:])
        return xml[:inside] + new + xml[inside:]

    def _end_of(self, element: _Element) -> int:
        inside = self._end_of_tag(element.start)
        return inside if self._xml.endswith(b"/>", 0, inside) else self._end_of_tag(element.end)

    def _end_of_tag(self, start: int) -> int:
        if not (tag := _TAG.match(self._xml, start)):
            raise self._unusable("its <metadata> comes from an entity")
        return tag.end()

    @staticmethod
    def _unusable(cause: str) -> BadRequest:
        return BadRequest(
            f"cannot use the guest's XML: {cause}. Check the output of the hooks that run earlier"
        )


def _parse(xml: bytes) -> tuple[_Element, str]:
    """Return the document as far as it is well-formed, and the error or an empty string."""
    # Namespace processing is off, because it rejects prefixes and URIs that libvirt accepts.
    parser = expat.ParserCreate()
    path = [_Element("", {}, 0)]

    def start(name: str, attributes: dict[str, str]) -> None:
        element = _Element(name, attributes, parser.CurrentByteIndex)
        path[-1].children.append(element)
        path.append(element)

    def end(_name: str) -> None:
        path.pop().end = parser.CurrentByteIndex

    def text(data: str) -> None:
        path[-1].text += data

    parser.StartElementHandler, parser.EndElementHandler = start, end
    parser.CharacterDataHandler, parser.buffer_text = text, True
    try:
        parser.Parse(xml, True)  # noqa: FBT003  expat takes no keywords
    except (expat.ExpatError, LookupError, ValueError) as error:  # the last two: its encoding
        return path[0], str(error)
    return path[0], ""


def _marks(domain: _Element, metadata: _Element) -> list[_Element]:
    """Return the children of ``metadata`` that are marks, whatever their prefix is."""
    marks = []
    for child in metadata.children:
        prefix, _, name = child.name.rpartition(":")
        scope = domain.attributes | metadata.attributes | child.attributes
        if (scope.get(f"xmlns:{prefix}" if prefix else "xmlns"), name) == (NAMESPACE, "migration"):
            marks.append(child)
    return marks
