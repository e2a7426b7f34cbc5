"""Read a guest's UUID and migration mark from its XML, and write a new mark.

Other hooks may have printed the XML in any equivalent form, and libvirt and later hooks read the
result. So a change replaces only the bytes of the mark.
"""

from __future__ import annotations

from distjob._virt.xml import Element, end_of, is_at, parse_uuid, prepend, walk
from distjob.errors import BadRequest

NAMESPACE = "urn:distjob:migration"


class GuestXML:
    """The XML of a domain. ``uuid`` is in canonical form, and ``mark`` is empty if there is none.

    Raises:
        BadRequest: The XML has no readable UUID.
    """

    def __init__(self, xml: bytes) -> None:
        self.uuid = self.mark = self._error = ""
        self._xml = xml
        self._end = 0
        """The offset of the root's end tag."""
        self._metadata: Element | None = None
        self._marks: list[tuple[int, int]] = []
        try:
            walk(xml, self._visit)
        except ValueError as error:
            # An error after the UUID must not prevent a release. libvirt prints whatever bytes a
            # client has set as the title of a running guest.
            self._error = str(error)
        if not self.uuid:
            raise _unusable(self._error or "it has no valid <uuid>")

    def _visit(self, path: list[Element]) -> None:
        element = path[-1]
        self._end = element.end
        if not self.uuid and is_at(path, "uuid") and path[0].name.rpartition(":")[2] == "domain":
            self.uuid = parse_uuid(element.text())
        elif self._metadata is None:  # libvirt reads only the first one
            if is_at(path, "metadata"):
                self._metadata = element
            elif _is_mark(path):
                self.mark = self.mark if self._marks else element.attributes.get("id", "")
                self._marks.append((element.start, end_of(self._xml, element)))

    def with_mark(self, mark: str) -> bytes:
        """Return the XML with ``mark`` instead of any other. Raise BadRequest if it is invalid."""
        if self._error:
            raise _unusable(self._error)
        xml = self._xml
        new = f'<distjob:migration xmlns:distjob="{NAMESPACE}" id="{mark}"/>'.encode()
        if self._metadata is None:
            return b"%s<metadata>%s</metadata>%s" % (xml[: self._end], new, xml[self._end :])
        kept, position = [], 0
        for start, end in self._marks:
            kept.append(xml[position:start])
            position = end
        return prepend(b"".join(kept) + xml[position:], self._metadata, new)


def _is_mark(path: list[Element]) -> bool:
    """Return whether the last element is a mark, whatever its prefix is."""
    prefix, _, name = path[-1].name.rpartition(":")
    if name != "migration" or not is_at(path[:-1], "metadata"):
        return False
    key = f"xmlns:{prefix}" if prefix else "xmlns"
    declared = (item.attributes[key] for item in reversed(path) if key in item.attributes)
    return next(declared, "") == NAMESPACE


def _unusable(cause: str) -> BadRequest:
    return BadRequest(
        f"cannot use the guest's XML: {cause}. Check the output of the hooks that run earlier"
    )
