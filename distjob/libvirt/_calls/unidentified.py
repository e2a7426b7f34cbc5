"""Get libvirt's own error for a call on a connection whose guest distjob cannot identify.

Such a call has no job. libvirt would almost always refuse it, but not certainly: its parser accepts
some XML that distjob's does not, and a missing image can appear. So the call is made with a subject
that cannot succeed. libvirt reports the first fault that it finds, which is still the caller's.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from uuid import uuid4

import libvirt

from distjob._virt.xml import Element, is_at, prepend, walk

_MAY_BE_COMPLETE = re.compile(r"[/:]domain\s*>|encoding")
"""A guest's XML has an end tag, which only a declared encoding can hide."""
_UNCLOSED_TAG = "\n<distjob cannot read this XML"


def call_with_xml(method: Callable[..., object], xml: object, *args: object) -> object:
    """Call ``method`` with ``xml``, made invalid if it might be valid."""
    if isinstance(xml, str) and _MAY_BE_COMPLETE.search(xml):
        xml = _with_invalid_uuid(xml) or xml + _UNCLOSED_TAG
    return method(xml, *args)


def _with_invalid_uuid(xml: str) -> str | None:
    """If the fault of ``xml`` is its ``<uuid>``, put a certainly invalid one before that."""
    roots: set[Element] = set()

    def visit(path: list[Element]) -> None:
        if is_at(path, "uuid") and path[-1].text():
            roots.add(path[0])

    with suppress(ValueError):
        walk(data := xml.encode(), visit)
        if roots:
            return prepend(data, roots.pop(), b"<uuid xmlns=''>invalid</uuid>").decode()
    return None


def check_arguments(method: Callable[..., object], image: object, *args: object) -> None:
    """Raise any error that ``method`` finds before it opens the saved image.

    ``image`` is a path, or the parameters of ``restoreParams``.
    """
    missing = f"/{uuid4()}"
    if isinstance(image, str):
        image += missing
    elif isinstance(image, dict) and isinstance(image.get("file"), str):
        image = {**image, "file": image["file"] + missing}
    try:
        method(image, *args)
    except libvirt.libvirtError as error:
        if error.get_error_code() != libvirt.VIR_ERR_SYSTEM_ERROR:
            raise
